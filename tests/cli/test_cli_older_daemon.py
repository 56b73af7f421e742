"""A command that an older daemon does not know says so."""

from pathlib import Path

import pytest

from nefia.base.errors import EXIT_USAGE, InvalidArgument, NefiaError, UnknownAction
from nefia.client.admin_client import AdminClient
from tests.cli.fake_daemon import FakeDaemon, run

HINT = 'did you mean "queue_stats"?'


@pytest.mark.parametrize(
    "refusal",
    [
        UnknownAction('there is no action "queue_stats"', hint=HINT),
        InvalidArgument('unknown parameter "limit"', hint=HINT),
    ],
)
def test_only_a_raw_call_can_have_a_typing_error(tmp_path: Path, refusal: NefiaError) -> None:
    with FakeDaemon(tmp_path, queue_stats=refusal):
        result = run("--state-dir", str(tmp_path), "queue", "stats")
        with AdminClient(tmp_path / "admin.sock") as client, pytest.raises(type(refusal)) as raw:
            client.call("queue_stats")
    assert "daemon runs an earlier version of nefia" in result.stderr
    assert "you mean" not in result.stderr
    assert result.exit_code == EXIT_USAGE
    assert raw.value.hint == HINT
