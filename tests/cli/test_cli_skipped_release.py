"""`config check` stops a rolling upgrade that would skip a release."""

import pytest

from nefia import __version__
from nefia.base.errors import EXIT_CODES
from tests.cli.fake_daemon import FakeDaemon, run


@pytest.mark.parametrize(
    ("level", "version", "others", "is_refused"),
    [
        (11, "0.10.0", 2, True),
        (11, "0.11.0", 2, True),  # Another member still has 0.10.0.
        (12, "0.11.0", 2, False),
        (11, "0.10.0", 0, False),  # To stop a single node is to stop all nodes.
        (11, __version__, 2, False),  # A reload of the first node that has started again.
    ],
)
def test_it_asks_the_running_daemon(tmp_path, level, version, others, is_refused):
    path = tmp_path / "candidate.yaml"
    path.write_text("priority: 1\n")
    members = [{"local": True, "version": version}, *[{"local": False}] * others]
    answers = {"status": {"feature_level": level}, "members": {"members": members}}
    with FakeDaemon(tmp_path, is_exact=True, **answers):
        result = run("--state-dir", str(tmp_path), "config", "check", str(path))
    assert result.exit_code == (EXIT_CODES["newer_format"] if is_refused else 0)
    assert ("one release at a time" in result.stderr) == is_refused
