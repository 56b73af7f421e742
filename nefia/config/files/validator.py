"""Runs a service's `validate` with a time limit, before its files are installed.

`validate` is a command such as `nginx -t`. It runs through the helper process `view`, in which the
new files appear at their final paths while the machine's own files stay untouched.
"""

import os
import tempfile
import threading
import time
from collections.abc import Sequence

import msgspec

from nefia.base.command_runner import CommandRunner
from nefia.base.errors import InvalidConfiguration
from nefia.base.mask import Mask
from nefia.base.program_output import MAX_OUTPUT_BYTES, cause_of_failure
from nefia.base.system import module_command
from nefia.base.text import printable
from nefia.config.files import view
from nefia.config.files.changes import Change
from nefia.config.files.places import failing_as
from nefia.config.files.sets import FileSet

VALIDATE_SECONDS = 10.0
SECONDS_PER_ENTRY = 0.002
"""The further time for building the view."""
INHERITED = ("PATH", "LANG", "LC_ALL", "TZ", "HOME", "USER", "LOGNAME")


def run_validator(files: FileSet, changes: Sequence[Change]) -> None:
    """Raise NefiaError unless `validate` accepts the machine as `changes` would leave it."""
    account = files.user, files.group
    code, output = run_in_view(files.validate, dict(files.env), changes, account=account)
    if code == 0:
        return
    if code is None:
        outcome = f"did not finish within {VALIDATE_SECONDS:g} s"
    else:
        outcome = "cannot be run" if code == view.NOT_RUN else "refuses the files"
    # The output may quote a secret, so it is not in the first line, which the status shows.
    cause = printable(cause_of_failure(Mask(files.env).output(output)), MAX_OUTPUT_BYTES)
    raise InvalidConfiguration(f"validate of {files.service} {outcome}\n{cause}".strip())


def run_in_view(
    command: tuple[str, ...],
    env: dict[str, str],
    changes: Sequence[Change],
    *,
    account: tuple[str | None, str | None] = (None, None),
    seconds: float | None = None,
) -> tuple[int | None, bytes]:
    """Run a command that sees the machine as `changes` would leave it. Raises NefiaError.

    Return the exit code, which is None after the time limit, and the end of the output.
    """
    inherited = {name: os.environ[name] for name in INHERITED if name in os.environ}
    with failing_as(command[0], "run"), tempfile.TemporaryDirectory() as root:
        job = view.Job(root, [*changes], command, inherited, env, *account)
        building = SECONDS_PER_ENTRY * sum(each.new.count() for each in changes if each.new)
        return _run(msgspec.msgpack.encode(job), (seconds or VALIDATE_SECONDS) + building)


def _run(job: bytes, seconds: float) -> tuple[int | None, bytes]:
    runner = CommandRunner(module_command(view.__name__), os.environ, text=job)
    limit = threading.Timer(seconds, runner.kill)
    deadline = time.monotonic() + seconds
    limit.start()
    try:
        code = runner.run()
    finally:
        limit.cancel()
    if code < 0 and time.monotonic() >= deadline:
        return None, runner.output
    return code, runner.output
