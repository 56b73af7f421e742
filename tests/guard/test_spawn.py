"""A command's process between its fork and its exec."""

from pathlib import Path

import pytest

from tests.guard.guard_driver import guard, hook
from tests.guard.hidden_processes import without

pytestmark = pytest.mark.slow


def test_sigterm_for_a_command_just_forked_is_not_for_the_guard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens when a stop follows a start at once. The child still has the guard's
    handlers.
    """
    without(monkeypatch, "processes.die_with = lambda _: processes.signal.raise_signal(15)")
    with guard(tmp_path) as process:
        assert process.begin() == ""
        assert "killed by SIGTERM" in process.start(hook("true"))
        process.end()
        assert process.begin(2) == ""


def test_on_demote_runs_whatever_a_failed_start_has_printed(tmp_path: Path) -> None:
    """The output becomes its NEFIA_REASON, and no variable can hold a zero byte."""
    with guard(tmp_path) as process:
        assert process.begin() == ""
        assert "exit code 1" in process.start(
            hook(r"printf 'a\0'; false", f"touch {tmp_path}/down")
        )
        assert process.stop("hook") == ""
        assert (tmp_path / "down").exists()
