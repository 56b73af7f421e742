"""Processes that hide from a guard, and guards that lack a way to find them."""

import os
import signal
import sys
from pathlib import Path

import pytest

from nefia.linux import cgroups
from tests.guard import guard_driver
from tests.guard.guard_driver import GuardProcess, shell
from tests.processes import lives, pid_in


def why_no_cgroups() -> str:
    try:
        cgroups.ServiceGroups(f"test-{os.getpid()}")
    except OSError as error:
        return str(error)
    return ""


needs_cgroups = pytest.mark.skipif(bool(why_no_cgroups()), reason="needs a writable cgroup v2")


def start_hidden(process: GuardProcess) -> int:
    """Start a process that leaves its session and parent, and clears its environment."""
    assert process.begin() == ""
    assert process.start(shell(detaching(process.state_dir / "pid", "unmarked"))) == ""
    pid_in(process.state_dir / "pid.main")
    return pid_in(process.state_dir / "pid")


def survives(pid: int) -> bool:
    if found := lives(pid):
        os.kill(pid, signal.SIGKILL)
    return found


DETACH = """
import os, sys, time
if os.fork():
    os._exit(0)
os.setsid()
parent = os.getpid()
if os.fork():
    os._exit(0)
while os.getppid() == parent:  # Until then, the guard could attribute it by its parent.
    time.sleep(0.001)
environment = {} if sys.argv[2] == "unmarked" else dict(os.environ)
script = f"echo $$ > {sys.argv[1]}; exec sleep 1000"
os.closerange(3, 100)
os.execve("/bin/sh", ["sh", "-c", script], environment)
"""
"""This program daemonizes in the classic way, and writes its pid."""
NO_CGROUPS = "launch.cgroups.directory_of = lambda pid: open('/no/cgroup')"
NO_WATCHDOG = "launch.Watchdog.start = lambda _: None"
"""Arguments for `without`."""


def detaching(path: Path, how: str = "marked", *, name: str = "app") -> str:
    program = path.parent / "detach.py"
    program.write_text(DETACH)
    return f"{sys.executable} -S {program} {path} {how}; echo $$ > {path}.main; exec sleep 1000"


def without(monkeypatch: pytest.MonkeyPatch, mechanism: str) -> None:
    """Remove a mechanism from the guards that start from now on."""
    program = (
        "import sys; from nefia.guard import __main__ as launch, loop; "
        "from nefia.guard import processes; from nefia.linux import cgroups, syscalls; "
        f"{mechanism}; sys.exit(launch.main(sys.argv[1:]))"
    )
    monkeypatch.setattr(guard_driver, "PROGRAM", ("-c", program))
