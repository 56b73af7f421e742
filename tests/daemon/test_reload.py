"""Changes that a SIGHUP cannot apply."""

from __future__ import annotations

from pathlib import Path

from nefia.config import load
from nefia.daemon.reload import Reloader


async def test_services_that_need_a_first_guard_wait_for_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "nefia.yaml"
    path.write_text("services: []")
    running = load(path, state_dir=str(tmp_path), environ={}, is_root=False)
    path.write_text("{priority: 7, services: [{name: app, kind: command, run: [sleep]}]}")
    reloading = Reloader()
    reloaded = await reloading.read(running, has_guard=False)
    assert reloaded is not None
    assert (reloaded.config.priority, reloaded.config.services) == (7, ())
    assert reloading.warning.startswith("services")
    assert reloading.warning.endswith("once the daemon is restarted")
