"""The Django app's migrations. Their operations are in ``walferry.django.schema``."""
