import os
import signal
import subprocess
import sys
lazy from pathlib import Path

from cdc.local import watchdog

# Announces that it has started, ignores SIGTERM, and keeps running.
STUBBORN = """
import signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("there", flush=True)
time.sleep(600)
"""


def start(program: str) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "there\n"
    return process


def test_unregistered_processes_and_folders_are_ignored() -> None:
    lines = ["start 7 9\n", "start 8 3\n", "make /a b\n", "make /c\n"]
    lines += ["end 7\n", "end 99\n", "remove /c\n", "remove /unknown\n"]
    assert watchdog.still_registered(lines) == ({8: 3}, ["/a b"])


def test_zombie_is_not_alive() -> None:
    with start("print('there', flush=True)") as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert not watchdog.is_alive(process.pid)
    assert watchdog.is_alive(os.getpid())


def test_stopped_process_exits_on_its_own_signal() -> None:
    with start("import time; print('there', flush=True); time.sleep(600)") as process:
        process.send_signal(signal.SIGSTOP)
        watchdog.end({process.pid: signal.SIGTERM})
        assert process.wait(5) == -signal.SIGTERM


def test_end_of_input_triggers_cleanup(tmp_path: Path) -> None:
    """End of file means that the parent has exited."""
    folder = tmp_path / "data"
    folder.mkdir()
    (folder / "file").touch()
    # Disable the core dump, which on a busy machine could outlast the timeout.
    program = (
        "import resource, time; resource.setrlimit(resource.RLIMIT_CORE, (0, 0));"
        " print('there', flush=True); time.sleep(600)"
    )
    with start(program) as server:
        story = f"start {server.pid} {int(signal.SIGQUIT)}\nmake {folder}\n"
        subprocess.run(
            [sys.executable, "-I", "-S", watchdog.__file__],
            input=story,
            text=True,
            check=True,
            timeout=20,
        )
        assert server.wait(5) == -signal.SIGQUIT
    assert not folder.exists()


def test_process_that_ignores_its_signal_is_killed() -> None:
    with start(STUBBORN) as process:
        watchdog.end({process.pid: signal.SIGTERM}, timeout_s=0.2)
        assert process.wait(5) == -signal.SIGKILL
