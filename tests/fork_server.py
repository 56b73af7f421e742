"""Starts nefia's processes without their imports, which are most of what a short test costs.

A server imports one program, and forks for each `python -m` of it. The result is a real process,
and a child of the test. Any other command line is executed as usual. So is every command while no
server may run, as in trials and benchmarks, and in tests that are marked `executes`.
"""

import ctypes
import fcntl
import gc
import importlib
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from tests import ROOT

PROGRAMS = {
    "nefia": (
        "nefia.cli.root",
        "nefia.daemon.main",
        "nefia.daemon.daemon",
        "nefia.cli.cluster.bootstrap",
        "nefia.cli.cluster.membership",
        "nefia.cli.cluster.status",
        "nefia.tls.openssl",
        "ruamel.yaml",
    ),
    "nefia.guard": ("nefia.guard.__main__",),
    "tests.guard.plan_runner": ("tests.guard.plan_runner",),
    "tests.services.stub_daemon": ("tests.services.stub_daemon",),
}
"""The programs that are forked, each with the modules that its server imports."""
PR_SET_CHILD_SUBREAPER = 36
MAX_REQUEST_BYTES, MAX_DESCRIPTORS = 200_000, 8

_libc = ctypes.CDLL(None, use_errno=True)


class Process(subprocess.Popen):
    """A `Popen` that lets a server fork the command, where one can."""

    servers: ForkServers | None = None
    may_fork = True

    def _execute_child(self, *arguments):
        # These are the private arguments of CPython.
        argv, _, preexec_fn, _, pass_fds, cwd, env, *_ = arguments
        pipes, start_new_session = arguments[10:16], arguments[21]
        request = _request_for(list(map(os.fspath, argv)), env or os.environ, cwd or os.getcwd())
        if not (self.may_fork and self.servers and request) or preexec_fn:
            return super()._execute_child(*arguments)
        streams = enumerate((pipes[0], pipes[3], pipes[5]))
        descriptors = {number: number if fd == -1 else fd for number, fd in streams}
        descriptors |= {fd: fd for fd in pass_fds}
        request |= {"numbers": list(descriptors), "new_session": start_new_session}
        self.pid = self.servers.fork(request, list(descriptors.values()))
        self._child_created = True
        return self._close_pipe_fds(*pipes)


def run(argv, timeout) -> subprocess.CompletedProcess[str]:
    """Run a command to its end, and capture its output."""
    with Process(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            output = process.communicate(timeout=timeout)
        finally:
            process.kill()
    return subprocess.CompletedProcess(argv, process.returncode, *output)


def _request_for(argv, env, cwd):
    """Describe a command line to a server. Return None if no server can imitate it."""
    host, env = None, dict(env)
    while True:
        match argv:
            case ["nsenter", target, "--net", "--mount", *argv]:
                host, cwd = target.removeprefix("--target="), "/"
            case ["env", "-i", "-C", cwd, *rest]:
                argv, env = ["env", *rest], {}
            case ["env", assignment, *rest] if "=" in assignment:
                argv = ["env", *rest]
                env.update([assignment.split("=", 1)])
            case ["env", *argv]:
                pass
            case [sys.executable, "-m", program, *arguments] if program in PROGRAMS:
                # A test may run a changed copy of the package from its working directory.
                if not host and not ROOT.samefile(cwd):
                    return None
                place = {"host": host, "env": env, "cwd": os.fspath(cwd)}
                return place | {"program": program, "arguments": arguments}
            case _:
                return None


class ForkServers:
    """The test's connections to the servers. Each server starts at its first request."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._environment = dict(os.environ)
        self._connections: dict[str, socket.socket] = {}
        self._processes: list[subprocess.Popen] = []

    def fork(self, request, descriptors) -> int:
        """Return the PID of a new child."""
        with self._lock:
            program = request["program"]
            connection = self._connections.get(program) or self._start(program)
            # The server forks twice, and this process adopts the orphan.
            _libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(connection, [json.dumps(request).encode()], descriptors)
                pid = int(connection.recv(20))
                assert connection.recv(20) == b"adopted"
            finally:
                _libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        return pid

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()
        for process in self._processes:
            process.wait()

    def _start(self, program) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-m", "tests.fork_server", program, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=self._environment,
                cwd=ROOT,
            )
        self._processes.append(process)
        self._connections[program] = ours
        return ours


@contextmanager
def serving() -> Iterator[None]:
    """Let `Process` fork within this block."""
    Process.servers = servers = ForkServers()
    try:
        yield
    finally:
        Process.servers = None
        servers.close()


def _serve(connection: socket.socket):
    """Fork for each request. Only a forked process returns, with its request and descriptors."""
    while True:
        message, descriptors, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, MAX_DESCRIPTORS)
        if not message:
            os._exit(0)
        if not (parent := os.fork()):
            if not (pid := os.fork()):
                return json.loads(message), descriptors
            connection.send(str(pid).encode())
            os._exit(0)
        for fd in descriptors:
            os.close(fd)
        os.waitpid(parent, 0)
        connection.send(b"adopted")


def _become(request, descriptors) -> None:
    """Set this process up as `Popen` and the commands before the program would have."""
    free = max(*request["numbers"], *descriptors) + 1
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, free) for fd in descriptors]
    for fd in descriptors:
        os.close(fd)
    for number, fd in zip(request["numbers"], copies, strict=True):
        os.dup2(fd, number)
        os.close(fd)
    # The old objects remember that /dev/null is seekable and is no terminal.
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    if request["new_session"]:
        os.setsid()
    for kind in ("net", "mnt") if request["host"] else ():
        with open(f"/proc/{request['host']}/ns/{kind}") as namespace:
            if _libc.setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv[1:] = request["arguments"]


def main(program: str, fd: str) -> None:
    gc.disable()
    for name in PROGRAMS[program]:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=int(fd)) as connection:
        request, descriptors = _serve(connection)
    _become(request, descriptors)
    if program != "nefia":
        del sys.modules[PROGRAMS[program][0]]  # runpy warns of a module that is imported already.
    runpy.run_module(program, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
