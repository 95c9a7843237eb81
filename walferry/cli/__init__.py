"""The parts of the ``walferry`` command, which ``__main__.py`` puts together."""
