import subprocess
import sys

PROGRAM = """
import sys, walferry
assert "walferry.inbox" not in sys.modules
assert walferry.inbox.Inbox is walferry.Inbox
"""


def test_service_that_only_emits_does_not_load_the_inbox():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)
