"""Which changes of nefia.yaml a SIGHUP applies."""

from pathlib import Path

from nefia.config import load
from nefia.daemon.reload import Reloader


async def test_services_apply_at_once_and_other_keys_wait_for_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "nefia.yaml"
    path.write_text("services: []")
    running = load(path, state_dir=str(tmp_path), environ={}, is_root=False)
    path.write_text("{task_retention: 7h, services: [{name: app, kind: command, run: [sleep]}]}")
    reloading = Reloader()
    reloaded = await reloading.read(running)
    assert reloaded is not None
    assert [each.name for each in reloaded.config.services] == ["app"]
    assert reloaded.config.task_retention == running.task_retention
    assert str(reloading.warning).startswith("task_retention changed")
    assert reloading.warning.fact().endswith("once the daemon is restarted")


async def test_a_service_that_needs_longer_timeouts_waits_for_the_restart(tmp_path: Path) -> None:
    path = tmp_path / "nefia.yaml"
    raft = "{leader_lease: 200ms, heartbeat_timeout: 250ms}"
    path.write_text(f"cluster: {{enabled: false, raft: {raft}}}")
    running = load(path, state_dir=str(tmp_path), environ={}, is_root=False)
    path.write_text("services: [{name: app, kind: command, run: [sleep]}]")
    reloading = Reloader()
    assert await reloading.read(running) is None
    assert "the leader_lease in force leaves 50ms" in str(reloading.warning)
    assert "restart the daemon" in str(reloading.warning)
    assert "invalid" not in str(reloading.warning)
