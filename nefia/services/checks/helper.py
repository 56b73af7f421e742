"""The helper process that runs check commands, each with a time limit.

A check may hang in the kernel for ever, for example on a dead NFS mount. As a child of the daemon
it would keep the daemon from exiting, and as a child of the guard it would keep a tenure from
ending. Neither may block on an exec either. So checks run in threads of this small process, which
has no state and may be killed at any time.

It reads a `CheckRequest` as JSON from each line of its input, and writes `[seq, error]`, where the
error is "" if the command exited with 0. Its first line is `[READY, ""]`. When its input closes, it
kills its checks and exits. `client` is the daemon's side.
"""

import json
import os
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import TypedDict

from nefia.base.command_runner import CommandRunner
from nefia.base.env_file import read_env_file
from nefia.base.mask import Mask
from nefia.base.scripts import why_not_startable
from nefia.base.search_path import SearchPath
from nefia.base.secret_files import UnusableFile
from nefia.guard.commands import describe_exit, environment_for, find_account

READY = 0
"""No request has this `seq`."""
CANNOT_START = "cannot be started"
"""These words follow the program's name in the error of a command that has not run."""
KILL_SECONDS = 0.5
"""The time that the previous check of a key gets to die."""
KILL_AGAIN_SECONDS = 0.02


class CheckRequest(TypedDict):
    """A command to run."""

    seq: int
    key: str
    """A request kills an earlier check with the same key, and does not run beside it."""
    argv: Sequence[str]
    timeout: float
    """In seconds."""
    environment: Mapping[str, str]
    user: str | None
    """None means this process's own, as for `group`."""
    group: str | None
    masked: Sequence[tuple[str, str]]
    """The variables whose values its error must not show."""
    directory: str | None
    """The working directory. None means this process's own."""
    env_file: str | None
    """A file with further variables, which are masked too. `environment` wins over them."""


class _Slot:
    """Runs the checks of one key, one at a time, so that hung checks cannot pile up."""

    def __init__(self) -> None:
        self._taken = threading.Lock()
        self._runner: CommandRunner | None = None
        self._from_file: dict[str, str] = {}
        """The variables that the check's `env_file` had when it was last usable."""

    def answer(self, request: CheckRequest) -> None:
        _reply(request["seq"], self._result(request))

    def kill(self) -> None:
        """Kill the running check with all processes that it has started."""
        if self._runner is not None:
            self._runner.kill()

    def take(self, deadline: float) -> bool:
        """Kill the running check, and keep others from running. Return False if it does not end."""
        while not self._taken.acquire(timeout=KILL_AGAIN_SECONDS):
            self.kill()
            if time.monotonic() >= deadline:
                return False
        return True

    def _result(self, request: CheckRequest) -> str:
        if not self.take(time.monotonic() + KILL_SECONDS):
            return "the previous check still hangs, and cannot be killed"
        results = SimpleQueue[str]()
        # The exec and the user look-up may hang too, so another thread than this one does them.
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
            program = request["argv"][0]
            why = self._why_not_startable(request) or getattr(error, "strerror", None) or error
            results.put(f"{program} {CANNOT_START}: {why}")
        finally:
            self._taken.release()

    def _why_not_startable(self, request: CheckRequest) -> str:
        directory = request["directory"]
        if directory and not os.path.isdir(directory):
            return f"its directory {directory} does not exist"
        search = SearchPath.of(self._from_file | dict(request["environment"]), directory)
        return why_not_startable(request["argv"][0], search)

    def _run(self, request: CheckRequest) -> str:
        # A file that somebody is just editing must not fail the check of a service that works.
        with suppress(UnusableFile):
            self._from_file = read_env_file(request["env_file"]) if request["env_file"] else {}
        self._runner = runner = _runner_for(request, self._from_file)
        if not (code := runner.run()):
            return ""
        output = Mask([*self._from_file.items(), *request["masked"]]).output(runner.output)
        return f"{request['argv'][0]}: {describe_exit(code, output.encode())}"


def _runner_for(request: CheckRequest, from_file: Mapping[str, str]) -> CommandRunner:
    """Give the check the user, groups and environment that a service's commands have.

    Raises KeyError if the user or group does not exist.
    """
    account = find_account(request["user"], request["group"])
    environment = {**environment_for(account), **from_file, **request["environment"]}
    switches_account = os.geteuid() == 0 and (request["user"] or request["group"])
    return CommandRunner(
        request["argv"],
        environment,
        account if switches_account else None,
        directory=request["directory"],
    )


def _reply(seq: int, error: str) -> None:
    with suppress(BrokenPipeError):  # The daemon has gone.
        os.write(sys.stdout.fileno(), json.dumps([seq, error]).encode() + b"\n")


def main() -> None:
    # A vfork would block all threads until the exec, which waits for the disk.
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
        # A check that is just starting can be killed only when its thread has learnt its pid.
        deadline = time.monotonic() + KILL_SECONDS
        for slot in slots.values():
            slot.take(deadline)
    os._exit(0)  # Do not wait for threads that hang in the kernel.


if __name__ == "__main__":
    main()
