"""What a daemon sets up only for some configurations, and what it answers about a reload."""

import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from attrs import evolve

from nefia.api.remarks.node import VirtualIpOnOtherLink
from nefia.api.sockets import SERVICE_SOCKET_NAME
from nefia.base.errors import Conflict, InvalidConfiguration, NefiaError, Permission
from nefia.config.schema.grants import Grants
from nefia.config.schema.services import CommandConfig
from nefia.daemon import daemon, embedding, reload, service_sockets
from nefia.daemon.service_sockets import ServiceSockets
from nefia.node.placement.member_health import Attachment
from nefia.services.virtual_ip import placement
from tests.admin.gated import parsed
from tests.config.pushed_files import configure
from tests.config.workspace import loaded

MAILER = CommandConfig(name="mailer", run=("true",), queues=("mail",))


async def test_config_check_learns_whether_the_daemon_would_refuse_its_own_file(tmp_path):
    running = configure(tmp_path)
    edited = configure(tmp_path, run=["false"])
    check = AsyncMock()
    preview = reload.ReloadPreview(lambda: running, check).preview
    own = reload.ReloadCheck(str(running.path))

    assert not (await preview(reload.ReloadCheck("/etc/other.yaml"))).is_own
    check.assert_not_awaited()
    assert (await preview(own)).is_own
    check.assert_awaited_once_with(running.services, edited.services, {})
    check.side_effect = Conflict("the rules would be lost")
    with pytest.raises(Conflict):
        await preview(own)


@pytest.mark.simulated
async def test_digests_from_before_a_reload_are_dropped(monkeypatch):
    async def read(function, config, names, **_):
        await trio.sleep(1)
        configs.append("reloaded")
        return config, names

    configs = ["first"]
    updates = []
    monitor = SimpleNamespace(
        until_files_wanted=trio.lowlevel.checkpoint,
        reading_files=trio.CancelScope,
        update_files=lambda found, _: updates.append(found),
        applied_files=lambda: None,
    )
    monkeypatch.setattr(trio.to_thread, "run_sync", read)
    with trio.move_on_after(2.5):
        await reload.watch_files(lambda: configs[-1], monitor)
    assert updates == ["reloaded"]


@pytest.mark.parametrize(("is_enabled", "is_refused"), [(True, True), (False, False)])
def test_an_embedding_program_in_a_cluster_needs_time_to_stop(is_enabled, is_refused):
    raft = SimpleNamespace(heartbeat_timeout=1.0, leader_lease=0.95)
    config = SimpleNamespace(cluster=SimpleNamespace(enabled=is_enabled, raft=raft), services=())
    if is_refused:
        with pytest.raises(InvalidConfiguration, match="serve needs at least"):
            embedding._check_stop_budget(config)
        raft.leader_lease = 0.5
    embedding._check_stop_budget(config)


def test_a_fault_of_the_running_daemon_counts_until_the_file_cures_it(monkeypatch):
    def fault(node, network):
        return VirtualIpOnOtherLink("ip", "192.0.2.10/24", node, (network,), "n3", ())

    here = Attachment(service="ip", address="192.0.2.10/24", networks=("10.0.0.0/24",))
    monkeypatch.setattr(placement, "own_attachments", lambda config: [here])
    shown = [fault("n1", "10.0.0.0/24"), fault("n2", "10.0.0.0/24"), fault("n1", "10.9.0.0/24")]
    assert placement.uncured(SimpleNamespace(node_id="n1"), shown) == shown[:1]


class TestTheSocketOfAService:
    @pytest.fixture
    def config(self, tmp_path, monkeypatch):
        monkeypatch.setattr(service_sockets, "FOR_USERS", tmp_path / "u")
        return loaded(tmp_path, f"state_dir: {tmp_path}\nworker_socket: {{claim: [mail]}}")

    def test_a_check_learns_only_the_daemons_own_sockets(self, config):
        variables = ServiceSockets(lambda: config, None, None, None).variables
        workers = variables(None)[service_sockets.OWN_WORKER_SOCKET]
        assert Path(workers).parent == config.worker_socket.directory
        assert "NEFIA_SOCKET" not in variables(None)
        assert "NEFIA_SOCKET" in variables(MAILER)
        assert "NEFIA_SOCKET" not in variables(evolve(MAILER, queues=()))
        assert "NEFIA_SOCKET" not in variables(evolve(MAILER, env=(("NEFIA_SOCKET", "/own"),)))

    async def test_it_stays_while_its_service_runs(self, config, nursery):
        async def serve(*_):
            await trio.sleep_forever()

        running = {"mailer"}
        sockets = ServiceSockets(lambda: config, lambda: running, serve, nursery)
        path = service_sockets.socket_path(config.state_dir, MAILER)
        other = evolve(MAILER, name="other", queues=())
        await sockets.open_for(MAILER)
        await sockets.open_for(other)
        assert path.exists()
        running.clear()
        async with trio.open_nursery() as starts:
            starts.start_soon(sockets.open_for, other)
            starts.start_soon(sockets.open_for, other)
        assert not path.exists()

    async def test_a_path_that_is_too_long_is_named(self, config, nursery, monkeypatch):
        path = config.state_dir / "sockets" / ("long" * 30) / SERVICE_SOCKET_NAME
        monkeypatch.setattr(service_sockets, "socket_path", lambda *_: path)
        with pytest.raises(NefiaError, match=r"the path of the socket, .*long.* is longer"):
            await ServiceSockets(lambda: config, set, None, nursery).open_for(MAILER)

    async def test_its_place_and_its_owner_depend_on_the_daemons_user(self, monkeypatch):
        by_number = evolve(MAILER, user="4242")
        monkeypatch.setattr(service_sockets.systemd_units, "show", AsyncMock(return_value=[]))
        monkeypatch.setattr(os, "geteuid", lambda: 0)
        assert await service_sockets._owner_of(by_number) == 4242
        monkeypatch.setattr(os, "geteuid", lambda: 1000)
        assert await service_sockets._owner_of(by_number) == 1000
        path = service_sockets.socket_path(Path("/state"), MAILER)
        assert path == Path("/state/sockets/mailer", SERVICE_SOCKET_NAME)

    async def test_it_grants_the_services_queues_and_keys_only_while_it_runs(self):
        async def is_granted(action, **params):
            refusals = []
            await gate(parsed(action, **params), refusals.append)()
            assert all(isinstance(each, Permission) for each in refusals)
            return not refusals

        owner = daemon.Daemon.__new__(daemon.Daemon)
        owner.handle = lambda request, reply: None
        owner._serve_through = AsyncMock()
        owner._guard = SimpleNamespace(started={"mailer"})
        await owner._serve_service(None, "mailer", Grants(("mail",), ("mail/",)))
        gate, _ = owner._serve_through.await_args.args

        assert await is_granted("queue_push", queue="mail", payload=1)
        assert await is_granted("queue_claim", queue="mail", worker="w")
        assert await is_granted("kv_get", key="mail/last")
        assert not await is_granted("queue_push", queue="other", payload=1)
        assert not await is_granted("kv_get", key="other")
        for owner._guard in (SimpleNamespace(started={"other"}), None):
            assert not await is_granted("kv_get", key="mail/last")
