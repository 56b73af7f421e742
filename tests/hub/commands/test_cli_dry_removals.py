"""`person remove --dry-run` and `tunnel remove --dry-run` say what would happen."""

import pytest

from tests.cli.fake_daemon import FakeDaemon, run
from tests.hub.commands.answers import DETAIL


def test_a_persons_dry_run_names_what_would_end_and_what_would_stay(tmp_path):
    laptop = {"name": "laptop", "service": "wg0", "group_from": "person"}
    answer = DETAIL | {"devices": [laptop], "left_open": ["tablet"]}
    with FakeDaemon(tmp_path, person_remove=answer) as daemon:
        result = run("person", "remove", "Bob", "--dry-run")
    assert [each.params.dry_run for each in daemon.requests] == [True]
    assert result.exit_code == 0
    assert "laptop of wg0 would lose its key" in result.stdout
    assert "would stay: auditor" in result.stdout
    assert "tablet" in result.stderr
    assert "are revoked" not in result.output


@pytest.mark.parametrize(
    ("state", "said"), [("active", "would be removed, and its key KEY"), ("removed", "already")]
)
def test_a_peers_dry_run_names_its_key(tmp_path, state, said):
    peer = {"name": "laptop", "public_key": "KEY", "state": state}
    with FakeDaemon(tmp_path, tunnel_remove={"peer": peer}) as daemon:
        result = run("tunnel", "remove", "laptop", "--dry-run")
    assert [each.params.dry_run for each in daemon.requests] == [True]
    assert said in result.stdout
    assert "nothing was changed" in result.stderr
