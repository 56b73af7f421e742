"""A hook's background process may go on writing, as it may under systemd."""

from pathlib import Path

from tests.guard.guard_driver import guard, hook
from tests.waiting import until


def test_it_survives_its_output_after_the_hook_has_ended(tmp_path: Path) -> None:
    go, done = tmp_path / "go", tmp_path / "done"
    script = f"(until [ -e {go} ]; do sleep 0.01; done; echo late && touch {done}) &"
    with guard(tmp_path) as running:
        assert running.begin() == ""
        assert running.start(hook(script)) == ""
        go.touch()
        until(done.exists, "the background process has written")
