"""A host for `nefia queue work --ssh`, whose `ssh` runs its line in a local login shell.

As under sshd, that shell has a session of its own, and outlives the connection.
"""

import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from nefia.api import queue as api
from nefia.cli.worker.attempts import Secrets
from nefia.cli.worker.fleet import host_command, ssh_connections
from nefia.cli.worker.fleet.host_command import HostCommand
from nefia.cli.worker.fleet.ssh_command import SshCommand
from nefia.cli.worker.fleet.ssh_connections import Connections
from tests.cli.jobs import task
from tests.waiting import until

SSH = """
case " $*" in *" -G "*) exit ;; esac
cd "$HOME"
[ ! -e ../down ] || { echo Connection refused >&2; exit 255; }
echo "$$ $*" | head -c 100 | head -n 1 >>../logins; echo >>../logins
for line; do :; done
cat | setsid "$SHELL" -c "$line" | { cat; kill 0; }
"""
KINDS_OF_SH = [
    pytest.param(name, marks=pytest.mark.skipif(not shutil.which(name), reason=f"needs {name}"))
    for name in ("dash", "bash", "busybox")
]
OTHER_STORES = ("/var/tmp", "/tmp", "/dev/shm")


def lease():
    return SimpleNamespace(held=True, _is_outcome_stored=False)


class Host:
    """The host, and what the state knows of the one task that runs there."""

    def __init__(self, directory: Path, monkeypatch, stack: ExitStack):
        self.directory = directory
        self.home = directory / "it's home"
        self.home.mkdir()
        self.user = f"test-{os.urandom(6).hex()}"
        self.store = Path(f"/var/tmp/nefia-fleet-{self.user}")
        self.work = api.DetachedWork("", None, is_cancelled=False)
        """None stands for a cluster below feature level 12."""
        self.after_detaching = lambda: None
        self._monkeypatch = monkeypatch
        self._stack = stack
        monkeypatch.setenv("HOME", str(self.home))
        monkeypatch.setenv("USER", self.user)
        monkeypatch.setenv("SHELL", "/bin/sh")
        monkeypatch.setattr(host_command, "ask", self._answer)
        monkeypatch.setattr(ssh_connections, "LOOK_SECONDS", 0.01)
        monkeypatch.setattr(ssh_connections, "SWEEP_SECONDS", 0.02)
        self._threads = stack.enter_context(ThreadPoolExecutor())
        stack.callback(self._end)

    def _answer(self, client, request):
        if isinstance(request, api.QueueGet):
            return SimpleNamespace(detached=self.work)
        self.work = api.DetachedWork(request.handle, None, is_cancelled=False)
        return self.after_detaching()

    def _end(self):
        self.kill_all()
        if self.store.is_symlink() or self.store.is_file():
            self.store.unlink()
        for each in OTHER_STORES:
            shutil.rmtree(f"{each}/nefia-fleet-{self.user}", ignore_errors=True)

    def use_as_sh(self, name):
        """With busybox, the host has no other programs."""
        programs = self.directory / "bin"
        programs.mkdir()
        path = f"{programs}:{os.environ['PATH']}"
        if name == "busybox":
            subprocess.run([shutil.which(name), "--install", "-s", programs], check=True)
            path = str(programs)
        else:
            (programs / "sh").symlink_to(shutil.which(name))
        self._monkeypatch.setenv("PATH", path)
        self._monkeypatch.setenv("SHELL", str(programs / "sh"))

    def keep_no_files(self):
        (self.home / ".nefia-fleet").touch()
        self._monkeypatch.setenv("USER", "in/no/directory")

    def worker(self, ssh=SSH, **settings):
        connections = Connections(SshCommand(("/bin/sh", "-c", ssh, "wrapper")), 3600)
        usual = {"time_limit": None, "retry_on": frozenset(), "retry_after": None}
        return HostCommand(
            client=None,
            connections=self._stack.enter_context(connections),
            secrets=Secrets({}, ()),
            expected_seconds=0,
            **usual | settings,
        )

    def attempt(self, payload, worker=None, held=None, **fields):
        """Return the result of an attempt of the task."""
        claimed = task(**{"host": "web-1", "payload": payload} | fields)
        return (worker or self.worker()).run(claimed, held or lease()).whole

    def run(self, payload, worker=None, held=None):
        """Return the result of a new task."""
        self.work = api.DetachedWork("", None, is_cancelled=False)
        return self.attempt(payload, worker, held)

    def begin(self, payload, worker=None, held=None):
        """Return the future of an attempt, once its command has made the file `begun`."""
        future = self._threads.submit(self.attempt, payload, worker, held)
        until((self.home / "begun").exists, "the command runs")
        return future

    def take_over(self):
        return self._threads.submit(self.attempt, "echo again >>begun")

    def cancel(self):
        self.work = api.DetachedWork(self.work.handle, None, is_cancelled=True)

    def cut(self, for_good=False):
        if for_good:
            (self.directory / "down").touch()
        for line in self.logins:
            with suppress(ProcessLookupError):
                os.killpg(int(line.split()[0]), signal.SIGKILL)

    @property
    def logins(self):
        return [*filter(None, (self.directory / "logins").read_text().splitlines())]

    def processes(self):
        """Return the pids of all processes that were started on this host."""
        found = []
        for each in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (each / "cwd").readlink().is_relative_to(self.home):
                    found.append(int(each.name))
        return found

    def kill_all(self):
        """As in a power loss, no process sees another one end."""
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in self.processes():
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

    def reboot(self):
        """The kernel's boot id cannot be changed, so the handle gets another."""
        self.kill_all()
        name = self.work.handle.partition(":")[0]
        self.work = api.DetachedWork(f"{name}:earlier", None, is_cancelled=False)


@pytest.fixture
def host(tmp_path, monkeypatch):
    with ExitStack() as stack:
        yield Host(tmp_path, monkeypatch, stack)


@pytest.fixture(params=KINDS_OF_SH)
def any_host(request, host):
    host.use_as_sh(request.param)
    return host
