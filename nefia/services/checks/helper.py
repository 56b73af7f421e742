"""The process below which checks run, each with a time limit (SPEC 9, "Health").

A check may hang in the kernel for ever, as one that looks at a dead NFS mount does. Below the
daemon it would keep that from ending, below the guard a tenure, and neither may wait for an exec.
So this process is small, has threads for each check, and no state: it may be killed at any time.

One JSON object a line: a `CheckRequest` comes in, and `[seq, error]` goes out, "" if the command
exited with 0; before all, `[READY, ""]`. It ends with its standard input, and the checks with it.
`check_client` is the daemon's side.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, TypedDict

from nefia.base.linux import pidfd_open
from nefia.guard.commands import MAX_OUTPUT_BYTES, describe_exit, environment_for, find_account

READY = 0
"""No order has this `seq`."""
KILL_SECONDS, KILL_AGAIN_SECONDS = 0.5, 0.02
"""How long the check before may take to end."""
PIPE_BYTES = 64 * 1024


class CheckRequest(TypedDict):
    """`key`: of two orders with the same, the second ends the first, and does not run beside it.

    `timeout` in seconds; `user` and `group` are None for this process's own.
    """

    seq: int
    key: str
    argv: Sequence[str]
    timeout: float
    environment: Mapping[str, str]
    user: str | None
    group: str | None


class _Slot:
    """The checks of one key, one at a time: those that hang cannot pile up."""

    def __init__(self) -> None:
        self._taken = threading.Lock()
        self._pid: int | None = None
        """Of the check that runs, until just before it is reaped: no other process can have it."""

    def answer(self, request: CheckRequest) -> None:
        _reply(request["seq"], self._result(request))

    def kill(self) -> None:
        """The check that runs, and what it has started in its process group."""
        if pid := self._pid:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGKILL)

    def _result(self, request: CheckRequest) -> str:
        deadline = time.monotonic() + KILL_SECONDS
        while not self._taken.acquire(timeout=KILL_AGAIN_SECONDS):
            if time.monotonic() >= deadline:
                return "the one before still hangs, and cannot be killed"
            self.kill()
        results = SimpleQueue[str]()
        # The exec may hang too, and the look-up of a user: who keeps the time does nothing else.
        threading.Thread(target=self._perform, args=(request, results), daemon=True).start()
        try:
            return results.get(timeout=request["timeout"])
        except Empty:
            self.kill()
            return f"{request['argv'][0]} took longer than {request['timeout']:g} s"

    def _perform(self, request: CheckRequest, results: SimpleQueue[str]) -> None:
        try:
            results.put(self._run(request))
        except (OSError, KeyError, ValueError, subprocess.SubprocessError) as error:
            results.put(f"{request['argv'][0]}: {getattr(error, 'strerror', None) or error}")
        finally:
            self._taken.release()

    def _run(self, request: CheckRequest) -> str:
        with subprocess.Popen(
            request["argv"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            **_popen_options(request),
        ) as process:
            self._pid = process.pid
            try:
                assert process.stdout is not None
                output_tail = _read_until_exit(process.pid, process.stdout.fileno())
            finally:
                self.kill()
                self._pid = None
        code = process.returncode
        return f"{request['argv'][0]}: {describe_exit(code, output_tail)}" if code else ""


def _popen_options(request: CheckRequest) -> dict[str, Any]:
    """For `Popen`: user, groups and environment as a service's commands have them.

    Raises KeyError for a user or group that is not there.
    """
    account = find_account(request["user"], request["group"])
    options: dict[str, Any] = {"env": {**environment_for(account), **request["environment"]}}
    if os.geteuid() == 0 and (request["user"] or request["group"]):
        options |= {"user": account.uid, "group": account.gid, "extra_groups": []}
    return options


def _read_until_exit(pid: int, output: int) -> bytes:
    """The end of its output. What it leaves in the background may keep that open for ever."""
    output_tail, exited = b"", pidfd_open(pid)
    awaited = [exited, output]
    try:
        while True:
            ready, _, _ = select.select(awaited, [], [])
            if output in ready:
                chunk = os.read(output, PIPE_BYTES)
                output_tail = (output_tail + chunk)[-MAX_OUTPUT_BYTES:]
                if not chunk:
                    awaited.remove(output)
            if exited in ready:
                return output_tail
    finally:
        os.close(exited)


def _reply(seq: int, error: str) -> None:
    with suppress(BrokenPipeError):  # the daemon has gone
        os.write(sys.stdout.fileno(), json.dumps([seq, error]).encode() + b"\n")


def main() -> None:
    # A vfork would hold up all threads until the exec is done, which waits for the disk.
    setattr(subprocess, "_USE_VFORK", False)  # noqa: B010
    slots = defaultdict[str, _Slot](_Slot)
    _reply(READY, "")
    try:
        for request in map(json.loads, sys.stdin.buffer):
            threading.Thread(
                target=slots[request["key"]].answer, args=(request,), daemon=True
            ).start()
    finally:
        for slot in slots.values():
            slot.kill()
    os._exit(0)  # what hangs in the kernel is no reason to stay


if __name__ == "__main__":
    main()
