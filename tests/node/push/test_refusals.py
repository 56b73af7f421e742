"""Why a check refuses a push or a rollback, on the smallest cluster that can show it."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from nefia.base.errors import Conflict, NefiaError, PeerUnreachable
from nefia.config.data_places import Place
from nefia.config.push.store import Version
from nefia.provisioning.push import messages, requirements, sender
from nefia.provisioning.push.collector import Collector
from nefia.provisioning.push.receiver import Receiver
from nefia.state.cluster.data import DataRecord
from tests.config.pushed_files import configure
from tests.config.pushed_files import open_directory as open_directory
from tests.node.push.machines import machines as machines
from tests.state.dying import at_level


@pytest.mark.slow
async def test_a_feature_can_refuse_a_push_for_what_it_changes(machines):
    async def check(running, pushed, arriving):
        added = {each.name for each in pushed} - {each.name for each in running}
        raise Conflict(f"it adds {added}")

    await machines.form("n1")
    await machines.until(lambda: machines.starts)
    machines.up["n1"].node.change_checks.append(check)
    with (machines.directory("n1") / "nefia.yaml").open("a") as file:
        file.write("  - {name: new, kind: command, run: ['true'], accept_local_data: []}\n")
    with pytest.raises(NefiaError, match=r"it adds \{'new'\}"):
        await machines.check("n1")


def test_a_server_that_marks_a_file_refuses_the_push():
    sender._require_nothing_undone({"n2": messages.Findings(("file /srv/app/main.py: changed",))})
    with pytest.raises(Conflict, match=r"(?s)n2.*/srv/app/main\.py"):
        sender._require_nothing_undone({"n2": messages.Findings(undone=("/srv/app/main.py",))})


def receiver(*, may_lead=True, **fields):
    node = SimpleNamespace(may_lead=may_lead)
    return SimpleNamespace(_node=lambda: node, verify=AsyncMock(), **fields)


async def test_a_witness_fetches_no_files_to_locate_the_addresses():
    witness = receiver(may_lead=False)
    found = await Receiver.review(witness, "n1", messages.Review("statement"))
    assert found == messages.Findings(is_witness=True)
    witness.verify.assert_awaited_once_with("statement", is_check=True)


async def test_a_loaded_version_is_installed_although_a_service_compares_for_ever():
    def comparing(in_force):
        return receiver(
            in_force=in_force,
            wanted=lambda: Version(2),
            is_installing=True,
            problem="",
            why_not_installed=lambda: "it is still loading",
            _installer=None,
            _outside=trio,
            _attempted=trio.Event(),
        )

    assert await Receiver._await(comparing(Version(2)), 2) == messages.Answer()
    with pytest.raises(Conflict, match="still loading"):
        await Receiver._await(comparing(Version(1)), 2)


async def test_a_push_is_refused_only_for_the_units_that_it_adds(monkeypatch):
    async def faults(config):
        return [f"{each.unit} is harmful" for each in config.services if "bad" in each.unit]

    def with_units(*names):
        return SimpleNamespace(services=[SimpleNamespace(unit=it, units=[it]) for it in names])

    async def why(*pushed):
        return await requirements.why_new_units_cannot_run(with_units("bad"), with_units(*pushed))

    monkeypatch.setattr(requirements.machine_faults, "of_units", faults)
    monkeypatch.setattr(requirements.machine_faults, "sentences", lambda _, found: [*found])
    monkeypatch.setattr(requirements, "why_cannot_run", AsyncMock(side_effect=" ".join))
    assert await why("bad") == ""
    assert await why("bad", "also-bad") == "also-bad is harmful"
    assert await why("bad", "missing") == "missing"


def test_only_roots_daemon_minds_who_can_change_a_program(tmp_path, monkeypatch):
    finding = SimpleNamespace(keys=["services[0].run"], message="another user can change it")
    monkeypatch.setattr(requirements, "check_ownership", lambda config: [finding])
    config = configure(tmp_path)
    for uid, found in ((0, ["services[0].run: another user can change it"]), (1000, [])):
        monkeypatch.setattr(requirements, "os", SimpleNamespace(geteuid=lambda uid=uid: uid))
        assert requirements.new_obstacles(config, config, missing=()) == found


def test_a_share_and_a_void_record_have_no_holder():
    driver = at_level()
    records = {
        "/a": DataRecord("token", "n1"),
        "/share": DataRecord("token", ""),
        "/void": DataRecord("token", "n2", is_void=True),
    }
    for path, record in records.items():
        driver.do(record.stored_for(path))
    places = {"shop": [Place(path, record.is_shared) for path, record in records.items()]}
    requirements.require_accepted(driver, places, {})
    driver.do(DataRecord("token", "n2").stored_for("/void"))
    with pytest.raises(Conflict, match="one holder"):
        requirements.require_accepted(driver, places, {})


async def test_a_member_that_was_never_met_is_not_asked_for_its_versions():
    node = SimpleNamespace(calls=SimpleNamespace(knows=lambda *_: False))
    with pytest.raises(PeerUnreachable):
        await Collector._kept_by(SimpleNamespace(_node=lambda: node), "n2")


def test_a_path_that_is_deleted_here_must_not_stay_on_another_server(tmp_path):
    sender._require_deleted_everywhere({"n2": messages.Findings(left=(str(tmp_path),))})
    with pytest.raises(Conflict, match=f"on n2: rm -r '{tmp_path}/old code'"):
        sender._require_deleted_everywhere(
            {"n2": messages.Findings(left=(f"{tmp_path}/old code",))}
        )
