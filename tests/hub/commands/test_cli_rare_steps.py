"""Steps of the hub's commands that otherwise take a real hub to reach."""

import json
import stat
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from nefia.api.hub import access
from nefia.api.hub.tunnels import Handover
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    LossNotAccepted,
    NoDaemon,
    NoLeader,
    Permission,
)
from nefia.cli.hub import person_assign_many, person_move, probe, regrouping
from nefia.cli.hub.probe import steps as probe_steps
from nefia.cli.hub.setup import steps
from nefia.cli.hub.tunnel import access_output, importing, log, moving, replace_key
from nefia.config.tunnel.wg_quick import MOVED
from tests.cli.fake_daemon import FakeDaemon, run
from tests.state.peers import key

INTERFACE = "[Interface]\nAddress = 10.77.0.1/24\n"
LAPTOP = f"[Peer]\n# laptop\nPublicKey = {key('laptop')}\nAllowedIPs = 10.77.0.2/32\n"
OFFICE = "10.99.0.0/24"


@pytest.fixture(autouse=True)
def _no_terminal(monkeypatch):
    monkeypatch.setattr("os.isatty", lambda descriptor: False)


def stub(monkeypatch, owner, *names):
    for name in names:
        monkeypatch.setattr(owner, name, MagicMock())


class TestImportedPeersLeaveTheHubsFile:
    @pytest.fixture
    def file(self, tmp_path, monkeypatch):
        stub(monkeypatch, moving, "config_to_push", "push_of_file", "is_inside", "tunnel_files")
        stub(monkeypatch, importing, "all_peers")
        monkeypatch.setattr(importing, "_import", lambda *_, **__: {})
        monkeypatch.setattr(moving, "is_own_file", lambda *_: True)
        self.push = moving.push_of_file.return_value
        self.checked = self.push.check_quietly.return_value.result
        self.checked.configure_mock(changes={"n2": []}, unreachable=[], version=4)
        file = tmp_path / "wg0.conf"
        file.write_text(INTERFACE + LAPTOP)
        file.chmod(0o640)
        return file

    def imported(self, file):
        importing._from_wg_quick(Mock(), file, "wg0", dry_run=False)
        assert f"{MOVED} {key('laptop')}" in file.read_text()
        assert "[Peer]" not in file.read_text()
        assert stat.S_IMODE(file.stat().st_mode) == 0o640

    def test_on_all_servers(self, file):
        self.imported(file)
        self.push.install.assert_called_once_with(4, "")

    @pytest.mark.parametrize("obstacle", ["edit", "absent", "outside", "no push"])
    def test_only_here_if_a_push_would_do_more_or_less(self, file, capsys, obstacle):
        self.checked.changes = {"n2": ["nefia.yaml: changed"] * (obstacle == "edit")}
        self.checked.unreachable = ["n3"] * (obstacle == "absent")
        moving.is_inside.return_value = obstacle != "outside"
        moving.config_to_push.side_effect = NoDaemon("none") if obstacle == "no push" else None
        self.imported(file)
        self.push.install.assert_not_called()
        assert "run nefia config push, or copy it" in capsys.readouterr().err

    def test_a_single_node_hears_nothing_of_other_servers(self, file, capsys):
        moving.is_inside.return_value = False
        moving.take_out(Mock(load=lambda: Mock(cluster=Mock(enabled=False))), file, ["unknown"])
        assert "other servers" not in capsys.readouterr().err

    def test_a_failure_does_not_deny_the_import(self, file):
        file.unlink()
        with pytest.raises(Permission, match="are imported, but") as refusal:
            moving.take_out(Mock(), file, [key("laptop")])
        assert refusal.value.changed


def test_a_script_imports_from_wg_easy_only_with_yes(monkeypatch):
    stub(monkeypatch, importing, "all_peers", "_import", "_preview", "_prepare")
    monkeypatch.setattr(importing, "plan_import", MagicMock())
    with pytest.raises(InvalidArgument, match="needs confirmation"):
        importing._from_wg_easy(Mock(), Mock(), "wg0", dry_run=False, yes=False)
    importing._prepare.assert_not_called()


@pytest.mark.parametrize("default", ["", "group:staff"])
def test_an_import_sets_a_default_only_if_wg_easy_has_restrictions(monkeypatch, default):
    stub(monkeypatch, importing, "send")
    importing._prepare(None, Mock(default=default, groups={}), Mock(service="wg0"))
    _, *later = (each.args[1] for each in importing.send.call_args_list)
    assert later == ([access.AccessSetDefault(default, service="wg0")] if default else [])


def test_a_script_replaces_the_hubs_key_only_with_yes(monkeypatch):
    stub(monkeypatch, replace_key, "send", "_pushed_file", "_read", "_write", "_consequences")
    stub(monkeypatch, replace_key, "_require_key_in_force", "config_to_push", "push_of")
    stub(monkeypatch, replace_key, "_require_former_key", "_push_and_reseal")
    refusal = LossNotAccepted("no", losses=[{"code": "hub_key", "message": "", "remedy": ""}])
    replace_key.send.side_effect = [MagicMock(), refusal, MagicMock()]
    assert "--yes" in run("tunnel", "replace-key").stderr
    assert "--yes" in run("tunnel", "replace-key", "--resume").stderr
    replace_key._write.assert_not_called()
    replace_key._push_and_reseal.assert_not_called()


@pytest.mark.parametrize(
    ("is_new_hub", "had_routes", "routes", "is_restricted"),
    [
        (True, None, [OFFICE], True),
        (True, None, ["0.0.0.0/0", "::/0"], False),
        (False, None, [OFFICE], False),
        (True, [OFFICE], [OFFICE], False),
    ],
)
def test_setup_restricts_only_a_new_hub(monkeypatch, is_new_hub, had_routes, routes, is_restricted):
    def hub(routes):
        client = SimpleNamespace(routes=routes, dns=None)
        return Mock(networks=["10.77.0.0/24"], defaults=Mock(client=client))

    stub(monkeypatch, steps, "run", "send")
    monkeypatch.setattr(steps, "describe_hub", Mock(side_effect=[hub(had_routes), hub(routes)]))
    setup = Mock(call=lambda _: Mock(is_new_hub=is_new_hub))
    answers = Mock(source=None, route=None, dns=None, routes=lambda: routes)
    steps._set_up_devices(setup, SimpleNamespace(name="wg0", sources=()), answers)
    applied = [each.args[1].policy for each in steps.send.call_args_list]
    reached = [{rule.to for rule in policy.rules} for policy in applied]
    assert reached == [{"10.77.0.0/24", OFFICE}] * is_restricted


def test_a_dry_run_of_access_off_asks_nothing(tmp_path):
    with FakeDaemon(tmp_path, tunnel_access_off={"in_effect": True}) as daemon:
        result = run("tunnel", "access", "off", "--dry-run")
    assert result.exit_code == 0, result.stderr
    assert [each.params.dry_run for each in daemon.requests] == [True]


def test_an_export_says_which_rules_it_is_based_on(tmp_path):
    with FakeDaemon(tmp_path, tunnel_access={"version": "3f2a", "policy": {"default": "any"}}):
        text = run("tunnel", "access", "export").stdout
        first, second = (run("tunnel", "access", "export", "-o", "json").stdout for _ in "12")
    assert 'based_on: "3f2a"' in text
    assert json.loads(first)["based_on"] == "3f2a"
    assert first != second, "each file has an id of its own"


def test_an_exception_that_stays_is_named(capsys):
    rule = SimpleNamespace(group="staff", to=OFFICE, ports="", excluded=("10.99.0.20/32",))
    rules = Mock(policy=Mock(rules=[rule]))
    access_output.note_kept_exceptions(access.AccessAllow("guests", (OFFICE,)), rules)
    assert capsys.readouterr().err == ""
    access_output.note_kept_exceptions(access.AccessAllow("staff", (OFFICE,)), rules)
    assert "still leaves out 10.99.0.20/32" in capsys.readouterr().err


def test_the_log_is_read_in_long_pages(monkeypatch):
    monkeypatch.setattr(log, "all_pages", Mock(side_effect=NoLeader("there is none")))
    run("tunnel", "log", "show")
    assert log.all_pages.call_args.args[1].limit == log.LONG_PAGE_RECORDS


@pytest.mark.parametrize(
    ("words", "device", "has_host"), [(["laptop"], "laptop", False), (["10.99.0.5"], "", True)]
)
def test_a_single_argument_of_a_test_is_a_device_or_a_host(monkeypatch, words, device, has_host):
    monkeypatch.setattr(probe, "run_test", Mock(side_effect=NoLeader("there is none")))
    run("tunnel", "test", *words)
    *_, asked, host = probe.run_test.call_args.args
    assert (asked, bool(host)) == (device, has_host)


@pytest.mark.parametrize(("own", "routes"), [(None, f"{OFFICE},10.5.0.1/32"), ((), "10.5.0.1/32")])
def test_a_route_is_added_to_those_that_the_device_has(own, routes):
    test = Mock()
    test._probe.device.client.routes = own
    test._probe.hub.defaults.client.routes = [OFFICE]
    probe_steps._Path._how_to_route(test, "10.5.0.1")
    test._change.assert_called_once_with("routes", "--route", routes)


def test_a_move_that_the_leader_will_refuse_has_no_preview():
    assert person_move._effects(Mock(call=Mock(side_effect=Conflict("no"))), None) == ()


@pytest.mark.parametrize(("differences", "said"), [((), "nothing"), (("gains hub",), "gains hub")])
def test_a_regrouping_lists_its_differences(capsys, differences, said):
    found = MagicMock(is_newcomer=False, differences=differences, why_incomplete=None, group=None)
    found.has_more_differences = False
    regrouping.note_regroupings([found])
    assert capsys.readouterr().err.endswith(f"{said}\n")


def handover(**fields):
    usual = {"former_person": None, "is_former_active": True, "keeps_key": True, "own_group": None}
    return Handover(**usual | fields)


def test_a_device_that_keeps_its_key_changes_hands_quietly(capsys):
    regrouping.note_handover("laptop", handover())
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("dry_run", [True, False])
def test_a_list_of_assignments_names_each_key_that_ends(monkeypatch, capsys, dry_run):
    monkeypatch.setattr(person_assign_many, "show_data", lambda _: True)
    results = [
        Mock(device="laptop", problem="", person_id="a", handover=handover(keeps_key=False)),
        Mock(device="imported", problem="", person_id="a", handover=handover(may_be_in_use=True)),
    ]
    answer = Mock(results=results, regroupings=(), may_reach={})
    person_assign_many._report(answer, dry_run=dry_run, has_options=False)
    said = capsys.readouterr().err
    assert "nefia tunnel reissue laptop" in said
    assert "imported" not in said
    assert (person_assign_many.AS_IF_DONE in said) == dry_run


def test_a_list_whose_first_part_fails_has_changed_nothing(monkeypatch):
    monkeypatch.setattr(person_assign_many, "send", Mock(side_effect=NoLeader("there is none")))
    with pytest.raises(NoLeader) as raised:
        person_assign_many._assign(None, ("row",), "wg0")
    assert raised.value.changed is False
