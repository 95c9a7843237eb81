"""What a worker thread starts from, where Django's state belongs to the thread."""

import subprocess
import sys

# Up to asgiref 3.7, its locals are not context variables.
WITHOUT_SETUP = """
import threading
import asgiref.local
asgiref.local.Local = lambda *_, **__: threading.local()

from concurrent.futures import ThreadPoolExecutor
from django.conf import settings
from django.utils import translation
from walferry.inbox import contexts

settings.configure(LANGUAGE_CODE="de")
new_context = contexts.from_caller()
with ThreadPoolExecutor() as threads:
    print(threads.submit(lambda: new_context().run(translation.get_language)).result())
"""


def test_thread_needs_no_django_setup_with_an_old_asgiref():
    command = [sys.executable, "-c", WITHOUT_SETUP]

    assert subprocess.check_output(command, text=True, timeout=60).strip() == "de"
