"""The Django app that creates the table for delayed events.

Add ``walferry.django.delayed`` to INSTALLED_APPS, next to ``walferry.django``. It is a
separate app, so that a project without delayed events gets no further table.
"""
