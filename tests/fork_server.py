"""Starts nefia's processes without their imports, which are most of what a short test costs.

A server imports nefia once, and forks for each `python -m nefia`. The result is a real process of
its own, and a child of the test. Any other command line is executed as usual. So is every command
while no server runs, as in trials and benchmarks, and in tests that are marked `executes`.
"""

from __future__ import annotations

import ctypes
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

PRELOADED = (
    "nefia.cli.root",
    "nefia.daemon.main",
    "nefia.daemon.logs",
    "nefia.daemon.daemon",
)
PR_SET_CHILD_SUBREAPER = 36
MAX_REQUEST_BYTES = 200_000

_libc = ctypes.CDLL(None, use_errno=True)


class Process(subprocess.Popen):
    """A `Popen` that lets the server fork the command, where it can."""

    server: ForkServer | None = None
    may_fork = True

    def _execute_child(self, *arguments):
        # These are the private arguments of CPython 3.11 to 3.13.
        argv, _, _, _, pass_fds, cwd, env, *_ = arguments
        pipes = arguments[10:16]
        request = _request_for([os.fspath(word) for word in argv], env or os.environ)
        if not (self.may_fork and self.server and request) or pass_fds or cwd:
            return super()._execute_child(*arguments)
        given = (pipes[0], pipes[3], pipes[5])
        self.pid = self.server.fork(request, [n if fd == -1 else fd for n, fd in enumerate(given)])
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


def _request_for(argv, env):
    """Describe a command line to the server. Return None if the server cannot imitate it."""
    request = {"host": None, "env": dict(env), "cwd": os.getcwd()}
    while True:
        match argv:
            case ["nsenter", target, "--net", "--mount", *argv]:
                request |= {"host": target.removeprefix("--target="), "cwd": "/"}
            case ["env", assignment, *argv] if assignment.startswith("NEFIA_"):
                request["env"].update([assignment.split("=", 1)])
            case [sys.executable, "-m", "nefia", *arguments]:
                return request | {"arguments": arguments}
            case _:
                return None


class ForkServer:
    """The test's end of the server. The server starts at the first request."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._environment = dict(os.environ)
        self._socket, self._servers_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._process: subprocess.Popen | None = None

    def fork(self, request, streams) -> int:
        """Return the PID of a new child, whose standard streams are these descriptors."""
        with self._lock:
            if self._process is None:
                with self._servers_end as end:
                    self._process = subprocess.Popen(
                        [sys.executable, "-P", __file__, str(end.fileno())],
                        stdin=subprocess.DEVNULL,
                        stdout=subprocess.DEVNULL,
                        pass_fds=[end.fileno()],
                        env=self._environment,
                    )
            # The server forks twice, and this process adopts the orphan.
            _libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._socket, [json.dumps(request).encode()], streams)
                pid = int(self._socket.recv(20))
                assert self._socket.recv(20) == b"adopted"
            finally:
                _libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        return pid

    def close(self) -> None:
        self._socket.close()
        self._servers_end.close()
        if self._process is not None:
            self._process.wait()


@contextmanager
def serving() -> Iterator[None]:
    """Within this block, `Process` forks nefia."""
    Process.server = server = ForkServer()
    try:
        yield
    finally:
        Process.server = None
        server.close()


def _serve(connection: socket.socket):
    """Fork for each request. Only a forked process returns, with its request and streams."""
    while True:
        message, streams, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 3)
        if not message:
            os._exit(0)
        if not (parent := os.fork()):
            if not (pid := os.fork()):
                return json.loads(message), streams
            connection.send(str(pid).encode())
            os._exit(0)
        for fd in streams:
            os.close(fd)
        os.waitpid(parent, 0)
        connection.send(b"adopted")


def _become(request, streams) -> None:
    for number, fd in enumerate(streams):
        os.dup2(fd, number)
        os.close(fd)
    # The old objects remember that /dev/null is seekable and is no terminal.
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    for kind in ("net", "mnt") if request["host"] else ():
        with open(f"/proc/{request['host']}/ns/{kind}") as namespace:
            if _libc.setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv[1:] = request["arguments"]


def main() -> None:
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=int(sys.argv[1])) as connection:
        request, streams = _serve(connection)
    _become(request, streams)
    runpy.run_module("nefia", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
