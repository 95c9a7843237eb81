"""Redirects a subprocess that has this folder in its PYTHONPATH."""

import os
import traceback
from pathlib import Path

try:
    from tests.servers.alert_services import redirect

    _redirection = redirect.redirected(
        os.environ[redirect.PORT_VARIABLE], Path(os.environ[redirect.REFUSED_VARIABLE])
    )
    _redirection.__enter__()
except Exception:  # noqa: BLE001 - Python would run the program without the redirection
    traceback.print_exc()
    os._exit(70)
