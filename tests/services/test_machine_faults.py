"""Facts of a machine that commands refuse. tests/trials/units has real ones."""

import errno
import json
import os
import re
from collections import defaultdict

import pytest
from click.testing import CliRunner
from ruamel.yaml import YAML

from nefia.api.remarks import MachineFault, declared
from nefia.api.remarks.fencing import WeakFencing
from nefia.api.remarks.units import UnitPartsUnlisted
from nefia.base.clock import TrioNodeClock
from nefia.base.errors import InvalidConfiguration
from nefia.cli.config import note_lacking
from nefia.cli.root import root
from nefia.config import load
from nefia.config.validation import loopback_names
from nefia.linux import nftables
from nefia.node.conditions.sources import Conditions
from nefia.node.placement.member_health import Attachment
from nefia.provisioning.push.requirements import new_obstacles
from nefia.services import machine_faults, systemd_units, unit_review
from nefia.services.virtual_ip import placement

ADDRESS = {"name": "ip", "kind": "address", "address": "192.0.2.10/32", "interface": "lo"}
COMMAND = {"name": "app", "kind": "command", "run": ["true"]}


@pytest.fixture
def loaded(workdir):
    def write(*services, bind="127.0.0.1:9700", cluster=(), **keys):
        own = {"enabled": True, "node_id": "a", "bind_addr": bind, "advertise_addr": bind}
        settings = {"state_dir": str(workdir / "state"), "cluster": own | dict(cluster)}
        path = workdir / "nefia.yaml"
        path.touch(0o600)
        path.write_text(json.dumps(settings | {"services": services} | keys))
        return load(path, state_dir=None, environ={}, is_root=False)

    return write


def refuse_nftables(monkeypatch, number):
    def generation():
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(nftables, "generation", generation)


@pytest.fixture
def no_nftables(monkeypatch):
    refuse_nftables(monkeypatch, errno.EPROTONOSUPPORT)


def codes(config):
    return [each.code() for each in machine_faults.of_checks(config)]


@pytest.mark.parametrize("command", [("config", "check"), ("cluster", "init")])
def test_a_name_that_stands_for_loopback_fails_the_command(loaded, monkeypatch, command):
    monkeypatch.setattr(loopback_names, "system_look_up", lambda host: ["127.0.1.1"])
    config = loaded(bind="a.example.org:9700")
    done = CliRunner().invoke(root, ["--config", str(config.path), *command])
    assert done.exit_code != 0
    assert "a.example.org in cluster.bind_addr is 127.0.1.1" in done.output

    config = loaded(bind="127.0.0.1:9700")
    assert CliRunner().invoke(root, ["--config", str(config.path), *command]).exit_code == 0


def test_a_restore_names_the_fault_and_is_not_refused(loaded, no_nftables, capsys):
    note_lacking(loaded(ADDRESS))
    assert "Correct this before the start: weak_fencing" in capsys.readouterr().err


def test_only_what_the_kernel_has_to_fence_needs_nftables(loaded, no_nftables):
    assert codes(loaded(ADDRESS)) == ["weak_fencing"]
    assert codes(loaded(COMMAND)) == []
    assert codes(loaded(ADDRESS, cluster={"may_lead": False})) == []


@pytest.mark.parametrize(("heartbeat", "found"), [("4400ms", ["weak_fencing"]), ("4500ms", [])])
def test_an_address_that_expires_in_time_needs_no_nftables(loaded, no_nftables, heartbeat, found):
    raft = {"leader_lease": "500ms", "heartbeat_timeout": heartbeat, "election_timeout": "5s"}
    assert codes(loaded(ADDRESS, cluster={"raft": raft})) == found


def test_a_user_who_may_not_ask_nftables_can_check_a_file(loaded, monkeypatch):
    refuse_nftables(monkeypatch, errno.EPERM)
    assert codes(loaded(ADDRESS)) == []


def test_a_server_refuses_only_the_push_that_brings_the_fault(loaded, no_nftables):
    [refusal] = new_obstacles(loaded(COMMAND), loaded(ADDRESS), [])
    assert "this kernel has no nftables" in refusal
    assert new_obstacles(loaded(ADDRESS), loaded(ADDRESS, COMMAND), []) == []


def test_the_file_can_accept_each_fault(loaded, no_nftables):
    with pytest.raises(InvalidConfiguration, match="weak_fencing"):
        machine_faults.require_none(loaded(ADDRESS))
    machine_faults.require_none(loaded(ADDRESS, ignore_warnings=[*declared(MachineFault)]))


@pytest.mark.parametrize(("ignored", "level"), [((), "fault"), (("weak_fencing",), "ignored")])
def test_status_has_a_fault_unless_the_file_accepts_it(ignored, level):
    conditions = Conditions(TrioNodeClock(), lambda: None)
    conditions.ignored = ignored
    assert conditions._unless_ignored(WeakFencing("address", []).coded()).level == level


@pytest.mark.parametrize(
    "unit", ["db@main.service", r"vpn@a\x2db:1.service", "1.service", f"{'x' * 90}@-.service"]
)
def test_the_advised_service_is_valid(workdir, unit):
    fault = UnitPartsUnlisted("db.service", (unit,), {unit: {"data": ("/var/lib/a: 'b'",)}})
    entry = re.search(r"\{.*\}", fault.plain_remedy())[0]
    path = workdir / "nefia.yaml"
    path.write_text(f"services:\n  - {entry}\n")
    [service] = load(path, state_dir=str(workdir), environ={}, is_root=os.geteuid() == 0).services
    assert service.unit == unit
    assert service.data == ("/var/lib/a: 'b'",)


WRAPPER = {"Type": "oneshot", "ExecStart": "{ path=/bin/true ; argv[]=/bin/true ; }"}
SERVER = {"Type": "simple", "ExecStart": "{ path=/usr/bin/shop ; argv[]=/usr/bin/shop ; }"}
LIKELY = "/var/lib/db"


async def advice_on_a_part(loaded, monkeypatch, of_unit, keys, likely):
    """db.service pulls in db-main.service, which is no service yet."""

    async def show(names, *_):
        own = {"Id": "db.service", "Wants": "db-main.service", **of_unit}
        other = {"Id": "db-main.service", "LoadState": "loaded", "Type": "simple"}
        return [defaultdict(str, own if name == "db.service" else other) for name in names]

    monkeypatch.setattr(systemd_units, "show", show)
    monkeypatch.setattr(unit_review, "likely_directories", lambda unit: likely)
    service = {"name": "db", "kind": "systemd", "unit": "db.service", **keys}
    [fault] = await systemd_units.faults(loaded(service).services, TrioNodeClock())
    return service, fault.plain_remedy()


@pytest.mark.parametrize(
    ("of_unit", "keys", "likely", "pasted"),
    [
        (WRAPPER, {"shared_data": ["/srv/db"]}, [LIKELY], {"shared_data": ["/srv/db"]}),
        (WRAPPER, {"accept_local_data": []}, [LIKELY], {"data": [LIKELY]}),
        (WRAPPER, {"accept_local_data": []}, [], {"accept_local_data": []}),
        (SERVER, {"shared_data": ["/srv/shop"]}, [LIKELY], {"data": [LIKELY]}),
        (SERVER, {"shared_data": [LIKELY]}, [LIKELY], {"shared_data": [LIKELY]}),
    ],
)
async def test_the_advised_service_says_where_its_data_is(
    loaded, monkeypatch, of_unit, keys, likely, pasted
):
    service, advice = await advice_on_a_part(loaded, monkeypatch, of_unit, keys, likely)
    entry = YAML(typ="safe").load(re.search(r"\{.*\}", advice)[0])
    loaded(entry, service)
    assert entry == {"name": "db-main", "kind": "systemd", "unit": "db-main.service"} | pasted
    assert ("nefia data accept" in advice) == ("accept_local_data" not in pasted)


async def test_no_helper_is_said_to_store_nothing(loaded, monkeypatch):
    _, advice = await advice_on_a_part(loaded, monkeypatch, SERVER, {"accept_local_data": []}, [])
    assert "[]" not in advice
    assert "accept_local_data" in advice


def test_a_virtual_ip_needs_one_link_unless_it_is_routed():
    def attached(network, **keys):
        return [Attachment(service="ip", address="192.0.2.10/24", networks=(network,), **keys)]

    right = attached("192.0.2.0/24", is_inside=True, needs_arp=True)
    wrong = attached("10.0.0.0/24", needs_arp=True)
    assert [each.node for each in placement.compared({"a": wrong, "b": right, "c": right})] == ["a"]
    assert not [*placement.compared({"a": wrong, "b": wrong})]
    assert not [*placement.compared({"a": attached("10.0.0.0/24"), "b": attached("10.1.0.0/24")})]


def test_a_kernel_without_nftables_fails_the_check(loaded, no_nftables):
    done = CliRunner().invoke(root, ["--config", str(loaded(ADDRESS).path), "config", "check"])
    assert done.exit_code != 0
    assert "weak_fencing" in done.output
