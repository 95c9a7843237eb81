"""Prepares, builds and publishes a release. CONTRIBUTING.md has the procedure.

``prepare.py`` sets the version in a checkout, and ``build.py`` builds the files of a
tag. ``.github/workflows/release.yml`` runs that, and then the shell scripts here, which
need Docker or a login.
"""
