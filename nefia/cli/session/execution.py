"""Runs a command in a session, keeps the session alive meanwhile, and stores its new directory.

A *session* is a replicated record of a host, a user and a working directory. Each command has its
own ssh connection, and reports the directory in which it has ended. So a `cd /srv` in one command
still applies to the next, even on another node.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from nefia.api.sessions import Session, SessionTouch, SessionUpdate
from nefia.base.errors import InvalidArgument, NefiaError, NotFound
from nefia.base.text import quoted
from nefia.cli.framework import Setup
from nefia.cli.output import note
from nefia.cli.retries import through_failover
from nefia.cli.session.remote_line import NO_DIRECTORY, directory_of, ssh_arguments
from nefia.cli.session.ssh import new_marker, run_ssh

EXIT_BY_SIGNAL = 128
TOUCH_SECONDS = 20.0
"""A third of the shortest idle timeout."""


def run_in_session(
    setup: Setup, session_id: str, words: Sequence[str], ssh_config: str | None
) -> int:
    """Return the command's exit code. Raises NefiaError, whose text says if the command has run."""
    try:
        session = through_failover(setup, SessionTouch(session_id)).result.session
    except NefiaError as error:
        error.changed = False  # At most the idle timeout was reset.
        if isinstance(error, NotFound):
            error.hint = "it may have expired or been closed; use `nefia session open`"
        raise
    marker = new_marker()
    argv = ssh_arguments(session, words, marker, ssh_config)
    with _kept_alive(setup, session):
        code, report = run_ssh(argv, marker)
    if report == NO_DIRECTORY:
        raise NotFound(
            f"the directory {quoted(directory_of(session))} cannot be entered on {session.host}, "
            "so the command was not run",
            hint=f"choose another with `nefia session update {session.id} --cwd DIRECTORY`",
        )
    if report:
        _store_directory(setup, session, report.removesuffix(b"\n"), code)
    elif report is not None:
        note("nefia: the shell has not reported its directory, so the session's is unchanged.")
    return code if code >= 0 else EXIT_BY_SIGNAL - code


@contextmanager
def _kept_alive(setup: Setup, session: Session) -> Iterator[None]:
    ended = threading.Event()

    def touch() -> None:
        while not ended.wait(TOUCH_SECONDS):
            with suppress(NefiaError):  # The report after the command shows a lasting failure.
                setup.call(SessionTouch(session.id))

    threading.Thread(target=touch, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _store_directory(setup: Setup, session: Session, directory: bytes, code: int) -> None:
    """Store the directory in which the command has ended. Raises NefiaError.

    If a failure were ignored, the session's next command would run in the wrong directory.
    """
    if directory == session.cwd.encode():
        return  # Storing it could undo the `cd` of a command that has run meanwhile.
    try:
        through_failover(setup, SessionUpdate(session.id, cwd=_text(directory)))
    except NefiaError as error:
        error.message = (
            f"the command has ended with exit code {code} in "
            f"{quoted(directory.decode(errors='replace'))}, but storing that directory has failed: "
            f"{error.message}"
        )
        error.hint = "do not repeat the command; check the session with `nefia session show`"
        raise


def _text(directory: bytes) -> str:
    try:
        return directory.decode()
    except UnicodeDecodeError:
        raise InvalidArgument("its name is not UTF-8") from None
