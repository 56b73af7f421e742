"""What commands refuse, or add, in situations that otherwise take a whole cluster to reach."""

import stat
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from nefia.api.alerts import AlertsTestUrl, ServerTested
from nefia.api.history import Elected
from nefia.api.remarks.data import DataPinned
from nefia.api.remarks.public_addresses import PublicName
from nefia.api.remarks.unfenced import UnitNotFenced
from nefia.base.errors import (
    Conflict,
    DrillRefused,
    InvalidArgument,
    InvalidConfiguration,
    NoDaemon,
    Permission,
    ServiceFailed,
)
from nefia.cli import alerts, config, drill, restore
from nefia.cli.cert import rotation
from nefia.cli.cluster import join, recover
from nefia.cli.config import reload_order
from nefia.cli.drill import observers, runner
from nefia.cli.framework import Setup
from nefia.cli.queue.periods import may_be_summer_hour
from nefia.config.push.uncopied import IMAGE
from nefia.config.schema.services import HookConfig
from nefia.services import machine_faults
from nefia.services.virtual_ip import placement
from tests.cli.fake_daemon import FakeDaemon, run
from tests.diagnosis import statuses
from tests.diagnosis.statuses import member


@pytest.fixture(autouse=True)
def _no_terminal(monkeypatch):
    monkeypatch.setattr("os.isatty", lambda descriptor: False)


def answering(*answers):
    return Mock(call=Mock(side_effect=answers))


def stub(monkeypatch, owner, *names):
    for name in names:
        monkeypatch.setattr(owner, name, MagicMock())


class TestAPush:
    @pytest.fixture
    def signed(self, monkeypatch):
        signed = MagicMock(is_wanted=lambda *_, **__: False)
        stub(monkeypatch, config, "config_to_push", "_left_out", "_require_no_machine_faults")
        monkeypatch.setattr(config, "_require_no_mistakes", lambda _: [])
        monkeypatch.setattr(config, "push_of", lambda *_, **__: signed)
        return signed

    def test_only_force_passes_a_fault_of_the_machine_and_unequal_files(self, signed):
        signed.check.return_value.result.unequal_files = ["/srv/run.sh"]
        assert "the service's files:" in run("config", "push").stderr
        config._require_no_machine_faults.side_effect = InvalidConfiguration("a fault")
        assert "a fault" in run("config", "push").stderr
        assert run("config", "push", "--force").exit_code == 0

    def test_the_daemons_fault_of_a_virtual_ip_counts_unless_the_file_cures_it(self, monkeypatch):
        stub(monkeypatch, machine_faults, "require_none")
        monkeypatch.setattr(placement, "own_attachments", lambda _: ["eth0"])
        monkeypatch.setattr(placement, "uncured", lambda _, shown: shown[:1])
        status = Mock(find=lambda kind: ["uncured", "cured"])
        config._require_no_machine_faults(answering(status), "config")
        machine_faults.require_none.assert_called_once_with("config", "uncured")


def test_config_check_fails_only_if_the_daemon_would_refuse_the_file(monkeypatch, tmp_path):
    monkeypatch.setattr(config, "tunnel_names", lambda _: ["wg0"])
    loaded = Mock(path=tmp_path)
    config._require_reloadable(answering(NoDaemon("none runs")), loaded)
    with pytest.raises(Conflict):
        config._require_reloadable(answering(Conflict("the rules would be lost")), loaded)


class TestARollback:
    @pytest.fixture(autouse=True)
    def kept(self, monkeypatch):
        stub(monkeypatch, config, "_require_root", "_require_key", "_review", "SignedPush")
        stub(monkeypatch, config.config_history, "load_leniently")
        stub(monkeypatch, Setup, "call")
        stub(monkeypatch, config, "History", "require_nothing_revoked")
        monkeypatch.setattr(config, "for_rollback", lambda *given: given[-1])
        monkeypatch.setattr(config, "with_present_keys", lambda *given: given[-1])
        config.SignedPush.return_value.is_wanted.return_value = False
        config.History.return_value.why_unverified.return_value = ""
        return config.History.return_value

    def test_only_force_brings_back_what_was_revoked(self):
        config.require_nothing_revoked.side_effect = Conflict("it would admit it again")
        assert "admit it again" in run("config", "rollback", "3", "--yes").stderr
        config.SignedPush.assert_not_called()
        assert run("config", "rollback", "3", "--force").exit_code == 0
        assert config.SignedPush.call_args.kwargs == {
            "rollback_of": "3",
            "force": True,
            "no_revert": False,
        }

    @pytest.mark.parametrize(
        ("options", "said"), [(["--yes"], "is not verified"), ([], "needs confirmation")]
    )
    def test_nothing_unverified_is_signed_unasked(self, kept, options, said):
        kept.why_unverified.return_value = "it has no signature"
        result = run("config", "rollback", "3", *options)
        assert said in result.stderr
        assert f"error: {Permission.code}" in result.stderr
        config.SignedPush.assert_not_called()


class TestTheReloadOfANewUnit:
    LEADER = SimpleNamespace(is_leader=True)
    MEMBERS = SimpleNamespace(
        members=[
            member("node-1", "Leader", local=True),
            member("node-2"),
            member("node-3", config_drift="services"),
            member("node-4", reachable=False),
            member("node-5", fitness="witness"),
        ]
    )
    CONFIG = SimpleNamespace(services=[SimpleNamespace(units=["gated.service", "new.service"])])

    @pytest.fixture(autouse=True)
    def _by_systemctl(self, monkeypatch):
        monkeypatch.setenv("MAINPID", "1")
        monkeypatch.setattr(reload_order.units, "show", lambda unit, *_: [unit])
        monkeypatch.setattr(reload_order.units, "runs_ungated", lambda it: it == "new.service")

    def test_the_leader_goes_last(self):
        with pytest.raises(Conflict, match=r"^new\.service is new .* running on node-2$"):
            reload_order.require_standbys_first(answering(self.LEADER, self.MEMBERS), self.CONFIG)

    @pytest.mark.parametrize("status", [SimpleNamespace(is_leader=False), NoDaemon("none runs")])
    def test_any_other_node_may_go_first(self, status):
        setup = answering(status, self.MEMBERS)
        reload_order.require_standbys_first(setup, self.CONFIG)
        assert setup.call.call_count == 1


@pytest.mark.parametrize(
    ("fault", "cluster_id", "is_refused"),
    [
        (PublicName("cluster.bind_addr", "n1", "11.0.0.1"), None, True),
        (PublicName("cluster.bind_addr", "n1", "11.0.0.1"), "c1", False),
        (UnitNotFenced("app", "run"), None, False),
    ],
)
def test_a_fault_of_the_machine_refuses_only_a_new_cluster(fault, cluster_id, is_refused):
    setup = answering(statuses.status([], fault, cluster_id=cluster_id))
    if is_refused:
        with pytest.raises(InvalidConfiguration, match=r"^public_name: "):
            Setup._require_no_machine_fault(setup, None)
    else:
        Setup._require_no_machine_fault(setup, None)


class TestADrill:
    def check(self, *remarks, drifts=(None, None)):
        leader = member("node-2", "Leader", fitness="fit")
        others = zip(("node-1", "node-3"), drifts, strict=True)
        members = [leader, *(member(name, fitness="fit", config_drift=it) for name, it in others)]
        view = SimpleNamespace(note=None, members=members, services=[])
        runner._check_health(runner.DrillKind.TRANSFER, statuses.status([], *remarks), view)

    def test_it_needs_a_standby_with_the_data_and_the_leaders_settings(self):
        self.check(drifts=("services", None))
        with pytest.raises(DrillRefused, match="node-1 would take over, and differs"):
            self.check(drifts=("services", "services"))
        with pytest.raises(DrillRefused, match="shop"):
            self.check(DataPinned("shop", "node-2"))

    def test_it_needs_consent(self):
        plan = Mock(by_hand=False, kind=runner.DrillKind.TRANSFER, services=[])
        drill._confirm(plan, yes=True)
        with pytest.raises(DrillRefused, match="needs confirmation"):
            drill._confirm(plan, yes=False)

    def test_it_then_dials_each_wanted_tunnel(self, monkeypatch):
        def service(name, peer_count, wanted=True):
            detail = SimpleNamespace(peer_count=peer_count)
            return SimpleNamespace(name=name, wanted=wanted, detail=detail)

        monkeypatch.setattr("nefia.cli.hub.feature.try_test", lambda _, name: name)
        services = [service("wg0", 0), service("web", None), service("wg1", 3, wanted=False)]
        assert drill._test_clients(answering(Mock(services=services))) == ["wg0"]

    def test_it_learns_the_cause_of_an_election(self):
        what = Mock(spec=Elected, cause="the leader was silent")
        event = Mock(kind=Elected.kind(), term=8, node_id="node-3", happening=lambda: what)
        seen = SimpleNamespace(claims=set(), causes={}, failovers={})
        observers.Observer.remember_history(seen, answering(Mock(events=[event])))
        assert (seen.claims, seen.causes) == ({(8, "node-3")}, {8: "the leader was silent"})


@pytest.mark.parametrize(("key", "refuses"), [("state_dir", True), ("services[0].run", False)])
def test_only_a_mistake_in_its_own_places_refuses_a_restore(key, refuses):
    error = InvalidConfiguration("first\nsecond", places=[{"key": key}])
    setup = Mock(load_from=Mock(side_effect=error))
    if refuses:
        with pytest.raises(InvalidConfiguration):
            restore._mistakes(setup, "nefia.yaml")
    else:
        assert restore._mistakes(setup, "nefia.yaml") == ["first", "second"]


def test_a_script_must_name_each_key_that_a_new_ca_certifies():
    with pytest.raises(InvalidArgument, match="needs confirmation") as refusal:
        rotation._require_confirmed(["ab12"], confirmed=())
    assert "--confirm KEY" in refusal.value.hint


def test_a_join_fails_if_a_services_user_cannot_reach_its_files(tmp_path, monkeypatch):
    stub(monkeypatch, machine_faults, "require_none")
    stub(monkeypatch, placement, "own_attachments", "compared")
    stub(monkeypatch, join, "note_lacking")
    loaded = Mock(services=[Mock(account=("www", None))], http=Mock(listen=None))
    tmp_path.chmod(stat.S_IRWXU)
    with pytest.raises(Permission, match="cannot reach its files") as refusal:
        join._check(Mock(load_from=lambda _: loaded), tmp_path / "a.yaml", Mock(attachments={}))
    assert refusal.value.changed


@pytest.mark.release
def test_no_zone_shifts_its_clocks_in_the_middle_of_november():
    day = 24 * 3600
    midnight = datetime(2026, 11, 20, tzinfo=UTC).timestamp()
    assert not may_be_summer_hour(midnight + day - 1800, day, pushed_at=midnight + 1800)


@pytest.mark.parametrize(
    ("answer", "command", "said"),
    [
        ({"changed": True}, "stop", "web has stopped: it runs on no node"),
        ({"changed": False}, "stop", "web was stopped already"),
        ({}, "reload", "web has been reloaded."),
    ],
)
def test_a_service_that_has_obeyed(tmp_path, answer, command, said):
    answer = answer | {"service": {"name": "web", "state": "stopped"}}
    with FakeDaemon(tmp_path, **{f"service_{command}": answer}):
        result = run("service", command, "web")
    assert (result.exit_code, said in result.stdout) == (0, True)


@pytest.mark.parametrize(
    ("options", "action", "said"),
    [
        ((), "backups", "No backup is on record"),
        (("--max-age", "26h"), "backup_max_age", "without a complete backup"),
        (("--copied", "AB" * 32), "backup_copied", "The copy matches"),
    ],
)
def test_each_option_of_backups_has_its_action(tmp_path, options, action, said):
    with FakeDaemon(tmp_path, backups={}, backup_max_age={}, backup_copied={}) as daemon:
        result = run("cluster", "backups", *options)
    assert daemon.requests[0].action == action
    assert said in result.output


class TestAChannelIsTested:
    CHANNEL = SimpleNamespace(name="chat", is_heartbeat=False)
    FAILED = SimpleNamespace(results=[ServerTested("chat", "node-2", "failed", "no route")])

    def test_on_all_servers_and_with_time_for_a_slow_one(self, monkeypatch):
        stub(monkeypatch, alerts, "_config")
        monkeypatch.setattr(alerts, "_channels", lambda _: Mock(channels=[self.CHANNEL]))
        monkeypatch.setattr(Setup, "call", Mock(return_value=self.FAILED))
        assert "failed on node-2 for chat: no route" in run("alerts", "test").stderr
        assert Setup.call.call_args.kwargs == {"timeout": alerts.TEST_SECONDS}

    def test_when_it_is_added_a_second_time(self):
        with pytest.raises(ServiceFailed, match="no route"):
            alerts._test_existing(answering(self.FAILED), self.CHANNEL)

    def test_before_it_is_added_and_then_on_the_others(self):
        assert alerts._test_url(answering(Mock(service="Matrix")), AlertsTestUrl) == "Matrix"
        setup = answering(self.FAILED)
        with pytest.raises(ServiceFailed) as failure:
            alerts._test_other_servers(setup, self.CHANNEL)
        assert failure.value.message.startswith("the channel chat was added, but the test has")
        assert setup.call.call_args.args[0].only_others


def test_an_unequal_image_is_named_before_the_files_that_it_is_built_from():
    with pytest.raises(Conflict, match=f"versions of {IMAGE}app, and") as refusal:
        config._require_equal_files(Mock(unequal_files=["/srv/Dockerfile", f"{IMAGE}app"]))
    assert "docker save" in refusal.value.hint


@pytest.mark.parametrize("data", [("/var/lib/shop",), None])
def test_a_recovery_says_that_data_must_be_accepted_again(monkeypatch, capsys, data):
    stub(monkeypatch, recover, "_show_plan", "_described", "show_data")
    monkeypatch.setattr("trio.run", MagicMock())
    monkeypatch.setattr("nefia.storage.recovery.execute.RecoveryRequest", Mock())
    monkeypatch.setattr(recover, "read_addresses", Mock())
    loaded = Mock(services=[HookConfig(name="shop", data=data)])
    recover._recover(Mock(load_cluster=lambda: loaded), plan_only=False, request={})
    assert ("nefia data accept" in capsys.readouterr().out) == bool(data)
