"""The shop's settings."""

import os

from psycopg.conninfo import conninfo_to_dict

database = conninfo_to_dict(os.environ["SHOP_DATABASE"])

SECRET_KEY = os.environ.get("SHOP_SECRET_KEY", "for a first look only")
DEBUG = True
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "shop.urls"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["walferry.django", "shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": database["dbname"],
        "USER": database.get("user", ""),
        "PASSWORD": database.get("password", ""),
        "HOST": database.get("host", ""),
        "PORT": database.get("port", ""),
    }
}
