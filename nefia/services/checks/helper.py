"""The process below which checks run, each with a time limit (SPEC 9, "Health").

A check may hang in the kernel for ever, as one that looks at a dead NFS mount does. Below the
daemon it would keep that from ending, below the guard a tenure, and neither may wait for an exec.
So this process is small, has threads for each check, and no state: it may be killed at any time.

One JSON object a line: a `CheckOrder` comes in, and `[seq, error]` goes out, "" if the command
exited with 0; before all, `[READY, ""]`. It ends with its standard input, and the checks with it.
`check_client` is the daemon's side.
"""

from __future__ import annotations

import grp
import json
import os
import pwd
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
from nefia.guard import INHERITED

READY = 0
"""No order has this `seq`."""
KILL_SECONDS, KILL_AGAIN_SECONDS = 0.5, 0.02
"""How long the check before may take to end."""
PIPE_BYTES = 64 * 1024
MAX_OUTPUT_BYTES = 200
"""Of what a check that fails has said, the end."""


class CheckOrder(TypedDict):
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

    def answer(self, order: CheckOrder) -> None:
        _say(order["seq"], self._verdict(order))

    def kill(self) -> None:
        """The check that runs, and what it has started in its process group."""
        if pid := self._pid:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGKILL)

    def _verdict(self, order: CheckOrder) -> str:
        patient_until = time.monotonic() + KILL_SECONDS
        while not self._taken.acquire(timeout=KILL_AGAIN_SECONDS):
            if time.monotonic() >= patient_until:
                return "the one before still hangs, and cannot be killed"
            self.kill()
        verdicts = SimpleQueue[str]()
        # The exec may hang too, and the look-up of a user: who keeps the time does nothing else.
        threading.Thread(target=self._perform, args=(order, verdicts), daemon=True).start()
        try:
            return verdicts.get(timeout=order["timeout"])
        except Empty:
            self.kill()
            return f"{order['argv'][0]} took longer than {order['timeout']:g} s"

    def _perform(self, order: CheckOrder, verdicts: SimpleQueue[str]) -> None:
        try:
            verdicts.put(self._run(order))
        except (OSError, KeyError, ValueError, subprocess.SubprocessError) as error:
            verdicts.put(f"{order['argv'][0]}: {getattr(error, 'strerror', None) or error}")
        finally:
            self._taken.release()

    def _run(self, order: CheckOrder) -> str:
        with subprocess.Popen(
            order["argv"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            **_account(order),
        ) as process:
            self._pid = process.pid
            try:
                assert process.stdout is not None
                said = _read_until_exit(process.pid, process.stdout.fileno())
            finally:
                self.kill()
                self._pid = None
        last, code = said.decode(errors="replace").strip().rpartition("\n")[2], process.returncode
        return "" if code == 0 else f"{order['argv'][0]} exits with {code}: {last}".rstrip(": ")


def _account(order: CheckOrder) -> dict[str, Any]:
    """For `Popen`: user, groups and environment as a service's commands have them.

    Raises KeyError for a user or group that is not there.
    """
    user = None
    if order["user"] is not None:
        user = pwd.getpwnam(order["user"])
    with suppress(KeyError):  # a container's user may have a number and nothing else
        user = user or pwd.getpwuid(os.geteuid())
    environment = {name: os.environ[name] for name in INHERITED if name in os.environ}
    ids: dict[str, Any] = {}
    if user is not None:
        environment |= {"HOME": user.pw_dir, "USER": user.pw_name, "LOGNAME": user.pw_name}
        if os.geteuid() == 0 and (order["user"] or order["group"]):
            gid = grp.getgrnam(order["group"]).gr_gid if order["group"] else user.pw_gid
            ids = {"user": user.pw_uid, "group": gid, "extra_groups": []}
    return {"env": {**environment, **order["environment"]}, **ids}


def _read_until_exit(pid: int, output: int) -> bytes:
    """The end of its output. What it leaves in the background may keep that open for ever."""
    said, exited = b"", pidfd_open(pid)
    awaited = [exited, output]
    try:
        while True:
            ready, _, _ = select.select(awaited, [], [])
            if output in ready:
                piece = os.read(output, PIPE_BYTES)
                said = (said + piece)[-MAX_OUTPUT_BYTES:]
                if not piece:
                    awaited.remove(output)
            if exited in ready:
                return said
    finally:
        os.close(exited)


def _say(seq: int, error: str) -> None:
    with suppress(BrokenPipeError):  # the daemon has gone
        os.write(sys.stdout.fileno(), json.dumps([seq, error]).encode() + b"\n")


def main() -> None:
    # A vfork would hold up all threads until the exec is done, which waits for the disk.
    setattr(subprocess, "_USE_VFORK", False)  # noqa: B010
    slots = defaultdict[str, _Slot](_Slot)
    _say(READY, "")
    try:
        for order in map(json.loads, sys.stdin.buffer):
            threading.Thread(target=slots[order["key"]].answer, args=(order,), daemon=True).start()
    finally:
        for slot in slots.values():
            slot.kill()
    os._exit(0)  # what hangs in the kernel is no reason to stay


if __name__ == "__main__":
    main()
