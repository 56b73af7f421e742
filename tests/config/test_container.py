"""In the container image, what needs systemd is refused, and no advice names it."""

import errno
import json
import re
from pathlib import Path

import pytest

import nefia
from nefia.api.remarks.forwarding import OnlyHubReachesPeers
from nefia.base import container
from nefia.base.errors import DiskFailed, InvalidArgument, InvalidConfiguration
from nefia.config import load
from nefia.storage.snapshot.backup import user_errors
from tests import ROOT

UNIT = {"name": "web", "kind": "systemd", "accept_local_data": [], "unit": "nginx"}
ADDRESS = {"name": "ip", "kind": "address", "address": "192.0.2.10/24"}


def loaded(tmp_path, service, **more):
    address = "192.0.2.1:9700"
    cluster = {"enabled": True, "node_id": "a", "bind_addr": address, "advertise_addr": address}
    path = tmp_path / "nefia.yaml"
    path.write_text(json.dumps({"cluster": cluster | more, "services": [service]}))
    return load(path, state_dir=str(tmp_path), environ={}, is_root=False)


@pytest.mark.parametrize(("service", "key"), [(UNIT, "unit"), (ADDRESS | {"flows": True}, "flows")])
def test_it_is_refused_only_there_and_not_on_a_witness(tmp_path, monkeypatch, service, key):
    loaded(tmp_path, service)
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    with pytest.raises(InvalidConfiguration, match=f"{key}.*nefia runs in a container"):
        loaded(tmp_path, service)
    loaded(tmp_path, service, may_lead=False)
    loaded(tmp_path, ADDRESS)


def test_the_volume_is_where_the_compose_file_mounts_it():
    assert f":{container.VOLUME}" in (ROOT / "compose.yaml").read_text()


@pytest.mark.parametrize(
    ("sysctl", "step"),
    [
        ("net.ipv4.ip_forward", "run scripts/prepare-host on the host"),
        ("net.ipv6.conf.all.forwarding", "run scripts/prepare-host --ipv6 on the host"),
        ("net.ipv4.conf.eth0.forwarding", "set net.ipv4.conf.eth0.forwarding to 1 on the host"),
    ],
)
def test_a_warning_about_the_kernel_names_the_step_on_the_host(monkeypatch, sysctl, step):
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    assert step in str(OnlyHubReachesPeers("wg0", [sysctl]))


def test_the_script_and_the_page_have_what_the_hints_name(monkeypatch):
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    script = (ROOT / "scripts/prepare-host").read_text()
    assert {*re.findall(r"(?m)^(net\.\S+) = 1$", script)} == {*container.PREPARED_SYSCTLS}
    page = (ROOT / "docs/start/containers.md").read_text()
    for command in (container.reload_command, container.stop_command, container.guard_log_command):
        assert f"`{command()}`" in page


def test_compose_and_the_manual_name_the_image_of_this_version():
    for name in ("compose.yaml", "docs/start/containers.md"):
        tags = re.findall(r"localhost/nefia}?:(\S+)", (ROOT / name).read_text())
        assert set(tags) == {nefia.__version__}


def test_a_drill_names_a_signal_that_works_there(monkeypatch):
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    assert container.signal_command("STOP") == (
        "docker exec nefia sh -c 'kill -STOP $(cat /run/nefia-daemon.pid)'"
    )


@pytest.mark.parametrize(
    ("path", "kind"), [("/var/backups/nefia.age", InvalidArgument), ("/data/a.age", DiskFailed)]
)
def test_only_in_the_volume_is_a_read_only_disk_a_failure(monkeypatch, path, kind):
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    with pytest.raises(kind), user_errors(Path(path)):
        raise OSError(errno.EROFS, "Read-only file system")
