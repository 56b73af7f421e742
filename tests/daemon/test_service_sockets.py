"""The socket of a service with grants, and the variables by which its clients find their daemon."""

import os
import pwd
import stat
from pathlib import Path

import pytest
import trio
from attrs import evolve

from nefia.base.errors import Permission, ServiceFailed
from nefia.base.places import SYSTEM_CONFIG, SYSTEM_STATE_DIR
from nefia.client import state_dir
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import CommandConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.daemon import service_sockets
from nefia.daemon.service_sockets import ServiceSockets
from tests.admin.gated import parsed, through_gate
from tests.config.pushed_files import as_root, configure

MAILER = CommandConfig(name="mailer", run=("true",), user="nobody", queues=("mail",))
UNIT = SystemdConfig(name="mailer", unit="mailer.service", keys=("mail/",))
PROJECT = ComposeConfig(name="mailer", file="/srv/compose.yaml", queues=("mail",))


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(service_sockets, "FOR_USERS", tmp_path / "u")
    monkeypatch.setattr(service_sockets, "FOR_CONTAINERS", tmp_path / "c")
    return configure(tmp_path / "etc")


@pytest.fixture
def running():
    return {"mailer"}


@pytest.fixture
async def sockets(config, running, nursery):
    async def tell_the_grants(listener, name, grants):
        while True:
            async with await listener.accept() as stream:
                await stream.send_all(" ".join(grants.queues).encode())

    return ServiceSockets(lambda: config, lambda: running, tell_the_grants, nursery)


async def opened(sockets, service):
    await sockets.open_for(service)
    return Path(sockets.variables(service)["NEFIA_SOCKET"])


def units_run_as(monkeypatch, user):
    async def show(units, *names):
        return [{"User": user} for _ in units]

    monkeypatch.setattr(service_sockets.systemd_units, "show", show)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@as_root
@pytest.mark.parametrize("service", [MAILER, UNIT], ids=["command", "unit"])
async def test_a_socket_is_for_the_services_user_alone(sockets, service, monkeypatch):
    units_run_as(monkeypatch, "nobody")
    path = await opened(sockets, service)
    assert path.stat().st_uid == pwd.getpwnam("nobody").pw_uid
    assert mode_of(path) == 0o600


@as_root
async def test_a_unit_whose_user_does_not_exist_is_told_so(sockets, monkeypatch):
    units_run_as(monkeypatch, "no-such-user")
    with pytest.raises(ServiceFailed, match="has no user no-such-user"):
        await sockets.open_for(UNIT)


@as_root
async def test_a_projects_socket_is_reached_only_through_a_mount(sockets):
    path = await opened(sockets, PROJECT)
    assert mode_of(path) == 0o666
    assert mode_of(path.parent) == 0o755
    assert mode_of(path.parent.parent) == 0o700


@as_root
async def test_each_start_has_its_own_grants(sockets):
    for queue in ("mail", "reports"):
        path = await opened(sockets, evolve(MAILER, queues=(queue,)))
        async with await trio.open_unix_socket(path) as stream:
            assert await stream.receive_some() == queue.encode()

    await sockets.open_for(evolve(MAILER, queues=()))
    assert not path.exists()


@as_root
async def test_the_socket_of_a_service_that_has_gone_is_closed(sockets, running):
    path = await opened(sockets, MAILER)
    running.clear()
    await sockets.open_for(evolve(MAILER, name="other"))
    assert not path.exists()


async def test_a_service_that_does_not_run_has_no_grants():
    request = parsed("queue_get", id="1")
    assert await through_gate(request, service="mailer") == "passed"
    refusal = await through_gate(request, service="mailer", runs_here=lambda: False)
    assert isinstance(refusal, Permission)


async def test_a_refusal_names_the_services_own_key():
    refusal = await through_gate(parsed("kv_get", key="payroll/1"), service="mailer")
    assert "keys: of mailer" in refusal.hint


@pytest.mark.parametrize(
    ("service", "path", "directory", "is_told"),
    [
        (MAILER, SYSTEM_CONFIG, "/srv/nefia", True),
        (UNIT, SYSTEM_CONFIG, "/srv/nefia", True),
        (evolve(MAILER, env=(("NEFIA_CONFIG", "/srv/a.yaml"),)), "/srv/a.yaml", "/srv/nefia", True),
        (evolve(MAILER, user=None), SYSTEM_CONFIG, "/srv/nefia", False),
        (MAILER, SYSTEM_CONFIG, SYSTEM_STATE_DIR, False),
        (MAILER, "/srv/another-daemon.yaml", "/srv/nefia", False),
    ],
)
def test_a_user_is_told_the_state_dir_that_the_private_file_hides(
    config, service, path, directory, is_told
):
    own = evolve(config, path=Path(path), state_dir=Path(directory))
    variables = ServiceSockets(lambda: own, set, None, None).variables(service)
    assert variables.get("NEFIA_STATE_DIR") == (directory if is_told else None)


@pytest.mark.parametrize(
    ("variables", "denied", "found"),
    [
        ({"OWN_SOCKET": "/own/admin.sock", "STATE_DIR": "/own"}, True, "/w/workers.sock"),
        ({"OWN_SOCKET": "/own/admin.sock"}, True, "/w/workers.sock"),
        ({"OWN_SOCKET": "/own/admin.sock"}, False, "/own/admin.sock"),
        ({"OWN_SOCKET": "/own/admin.sock", "STATE_DIR": "/own"}, False, "/own/admin.sock"),
        ({"OWN_SOCKET": "/own/admin.sock", "STATE_DIR": "/other"}, True, "/other/admin.sock"),
        ({"OWN_SOCKET": "/own/admin.sock", "SOCKET": "/s/service.sock"}, True, "/s/service.sock"),
        ({}, True, "/w/workers.sock"),
    ],
)
def test_a_client_finds_the_socket_that_it_may_use(monkeypatch, variables, denied, found):
    named = {f"NEFIA_{name}": value for name, value in variables.items()}
    monkeypatch.setattr(os, "environ", named | {"NEFIA_OWN_WORKER_SOCKET": "/w/workers.sock"})
    monkeypatch.setattr(state_dir, "is_denied", lambda socket: denied)
    assert state_dir.socket_for_client() == Path(found)
