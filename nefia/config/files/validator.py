"""Runs a service's `validate` with a time limit, before its files are installed.

`validate` is a command such as `nginx -t`. It runs through the helper process `view`, in which the
new files appear at their final paths while the machine's own files stay untouched. It runs
on standbys too, outside the fence, so that of a command cannot write to the service's data.
"""

import os
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from nefia.base.command_runner import CommandRunner
from nefia.base.errors import InvalidConfiguration
from nefia.base.mask import Mask
from nefia.base.program_output import MAX_OUTPUT_BYTES, cause_of_failure
from nefia.base.system import module_command
from nefia.base.text import printable
from nefia.config.files import passed, view
from nefia.config.files.changes import Change
from nefia.config.files.places import failing_as
from nefia.config.files.scans import look_again
from nefia.config.files.sets import FileSet
from nefia.config.schema.service_base import Declared
from nefia.config.service_files import File

VALIDATE_SECONDS = 10.0
SECONDS_PER_ENTRY = 0.002
"""The further time for building the view."""
INHERITED = ("PATH", "LANG", "LC_ALL", "TZ", "HOME", "USER", "LOGNAME")


def run_validators(
    sets: Sequence[FileSet],
    extra: Mapping[Path, File],
    changes: Sequence[Change],
    records: Path | None,
) -> None:
    """Run the validator of each set, unless the `records` say that its files have passed.

    `changes` bring the `sets` and the `extra` files. Raises NefiaError.
    """
    known = passed.known(records) if records else []
    for files in (each for each in sets if each.validate):
        fingerprint = passed.fingerprint(files, sets, extra)
        if fingerprint not in known:
            run_validator(files, changes)
            look_again()
            if records:
                passed.remember(records, fingerprint)


def run_validator(files: FileSet, changes: Sequence[Change]) -> None:
    """Raise NefiaError unless `validate` accepts the machine as `changes` would leave it."""
    code, output = run_in_view(
        files.validate,
        dict(files.env),
        changes,
        account=(files.user, files.group),
        directory=files.directory or "/",
        declared=files.declared or None,
    )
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
    directory: str = "/",
    declared: Declared | None = None,
    seconds: float | None = None,
) -> tuple[int | None, bytes]:
    """Run a command that sees the machine as `changes` would leave it. Raises NefiaError.

    Return the exit code, which is None after the time limit, and the end of the output.
    """
    inherited = {name: os.environ[name] for name in INHERITED if name in os.environ}
    with failing_as(command[0], "run"), tempfile.TemporaryDirectory() as root:
        job = view.ViewOrder(
            root, [*changes], command, inherited, env, *account, directory, declared
        )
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
