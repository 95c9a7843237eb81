"""The sources of events: a replication slot, and polling.

``kind`` defines what a source provides, and ``registry`` loads the one that
``CDC_SOURCE`` names. Each source is a folder with the same layout: the modules
``kind``, ``watch``, ``probe`` and ``destroy``, and the packages ``streaming``,
``verification``, ``setup``, ``recovery`` and ``queries``. Sources do not import each
other; only ``switch``, which moves a relay between them, knows both.
"""
