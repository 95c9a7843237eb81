"""``manage.py runrelay`` and ``manage.py cdc``."""
