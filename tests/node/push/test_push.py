"""Pushes between nodes, with failures at each step and members that misbehave."""

import shutil
from contextlib import suppress
from unittest.mock import Mock

import pytest
import trio
from attrs import evolve

from nefia.api.pushes import Pushed
from nefia.base.errors import (
    Conflict,
    InvalidConfiguration,
    NefiaError,
    NoQuorum,
    NotMember,
    Permission,
)
from nefia.config.push.bundle import KIND
from nefia.provisioning.push import bundles, messages, older_checks, receiver, sender
from nefia.provisioning.push.messages import REVIEW, Answer, Fetch, Review, Store
from nefia.state.commands import PutStatement
from nefia.tls import operator_key
from nefia.tls.keystore import OPERATOR_PIN, write_files
from tests.config.pushed_files import open_directory  # noqa: F401
from tests.node.push.machines import machines as machines
from tests.node.push.machines import three as three

pytestmark = pytest.mark.release


async def test_a_follower_pushes_to_all_without_a_failover(three):
    three.edit("n2", "second")
    checked = await three.check("n2")
    assert checked.changes["n3"] == [
        f"file {three.directory('n3')}/job.sh: changed",
        "  - first",
        "  + second",
    ]
    assert three.script("n3") == "first"
    pushed = await three.send("n2", three.signed("n2", checked.version))
    assert pushed == Pushed(1, ["n1", "n2", "n3"], {}, services=["job"], is_tried=True)
    for name in three.up:
        assert three.script(name) == "second"
        assert f"# This is {name}." in (three.directory(name) / "nefia.yaml").read_text()
    logged = three.up["n3"].machine.statements.records[KIND]
    assert len(logged.body) == 32
    assert len(three.leaderships) == 1
    three.edit("n2", "third")
    assert "  + third" in (await three.check("n2")).changes["n2"], "the sender sees its edits"


async def test_files_larger_than_a_request_arrive_whole(three, monkeypatch):
    monkeypatch.setattr(bundles, "CHUNK_BYTES", 1000)
    script = "".join(f"echo {n}\n" for n in range(1000))
    await three.push_script("n1", script)
    assert three.script("n3") == script


@pytest.mark.parametrize("is_held", [True, False])
async def test_a_node_that_was_off_starts_nothing_until_it_has_caught_up(
    three, monkeypatch, is_held
):
    if not is_held:
        monkeypatch.setattr(receiver.Receiver, "why_behind", lambda self: "")
    three.crash("n3")
    await trio.sleep(1)
    assert (await three.push_script("n1", "second")).behind == {"n3": "it is not reachable"}
    hidden = [*three.root.glob("*/etc/.push/1-*.bundle")]
    for path in hidden:
        path.rename(path.with_suffix(".away"))
    await three.restart("n3")
    await three.until(three.is_calm)
    await three.until(lambda: three.up["n1"].node.member_health.is_examined("n3"))
    await three.ask("n1", "transfer_leader", to="n3")
    await trio.sleep(2)
    assert (("n3", "first") in three.starts) is not is_held
    if is_held:
        assert "lacks version 1" in three.daemons["n3"].receiver.why_behind()
        assert three.daemons["n3"].receiver.problem
        await three.until(lambda: three.leader in ("n1", "n2") and len(three.starts) == 2)
    [path] = [each for each in hidden if "n2" in each.parts]
    path.with_suffix(".away").rename(path)
    await three.until(lambda: three.versions() == [1, 1, 1])
    assert three.script("n3") == "second"


@pytest.mark.parametrize("pusher", ["n1", "n2"])
@pytest.mark.parametrize(
    "event", ["push_begins", "pending", "push_stored", "push_committed", "push_installed"]
)
async def test_the_leader_is_killed_at_each_step(three, monkeypatch, pusher, event):
    class Log:
        def info(self, name, **_):
            if name == event and "n1" in three.up and not killed:
                killed.append(name)
                three.crash("n1")

        warning = info

    store_and_commit, killed = sender.Sender._store_and_commit, []

    async def noted(self, *arguments):
        Log().info("pending")
        return await store_and_commit(self, *arguments)

    monkeypatch.setattr(sender.Sender, "_store_and_commit", noted)
    for module in (sender, receiver):
        monkeypatch.setattr(module, "_log", Log())
    with suppress(NefiaError):
        await three.push_script(pusher, "second")
    assert killed
    await three.new_leader("n1")
    await three.restart("n1")
    if (pusher, event) == ("n1", "push_begins"):  # Nothing was durable yet.
        await trio.sleep(5)
        assert three.versions() == [0, 0, 0]
        assert three.script("n2") == three.script("n3") == "first"
    else:
        await three.until(lambda: three.versions() == [1, 1, 1])
        assert {three.script(name) for name in three.up} == {"second"}
        await three.until(lambda: not [*three.root.glob("*/etc/.push/pending.json")])


async def test_a_push_that_one_node_refuses_changes_nothing(three):
    three.edit("n1", "second")
    pin = three.directory("n3") / OPERATOR_PIN

    async def refused(match):
        before = three.files()
        with pytest.raises(InvalidConfiguration, match=match):
            await three.check("n1")
        assert three.files() == before

    (three.directory("n2") / "nefia.yaml").write_text("priority: high\n")
    await refused(r"refused by n2:\n  n2: .*n2/etc/nefia.yaml:1: priority")
    for broken in ("priority: 2026-13-45", "services: [5]", "services: 5", "a: [", "- list"):
        (three.directory("n2") / "nefia.yaml").write_text(broken)
        await refused("n2: .*nefia.yaml")
    three.edit("n2", "first")
    write_files(pin.parent, {OPERATOR_PIN: operator_key.new_files()[OPERATOR_PIN]}, replace=True)
    await refused("n3: the signature is not that of the operator key")
    pin.unlink()
    await refused("n3: no operator key is pinned")


async def test_a_missing_program_or_interface_refuses_the_push(three):
    with (three.directory("n1") / "nefia.yaml").open("a") as file:
        file.write("  - {name: web, kind: command, run: [no-such-program]}\n")
        file.write("  - {name: ip, kind: address, address: 192.0.2.1/24, interface: absent7}\n")
    with pytest.raises(InvalidConfiguration, match=r"(?s)n3: no-such-program.*n3: .*absent7"):
        await three.check("n1")


async def test_a_missing_unit_refuses_the_push(three, monkeypatch):
    async def why_cannot_run(units):
        return f"{units[0]} is not installed"

    monkeypatch.setattr("nefia.provisioning.push.requirements.why_cannot_run", why_cannot_run)
    with (three.directory("n1") / "nefia.yaml").open("a") as file:
        file.write("  - {name: web, kind: systemd, accept_local_data: [], unit: web.service}\n")
    with pytest.raises(InvalidConfiguration, match=r"n2: web\.service is not installed"):
        await three.check("n1")


async def test_services_that_are_slow_to_reread_their_files_cause_no_switchover(three):
    three.daemons["n1"].refresh_seconds = 8
    await three.push_script("n1", "second")
    await trio.sleep(8)
    assert len(three.leaderships) == 1


@pytest.mark.parametrize("is_valid", [True, False])
async def test_a_leader_hands_over_to_no_node_that_still_lacks_the_version(three, is_valid):
    for daemon in three.daemons.values():
        daemon.load_seconds = 30
    three.daemons["n1"].is_valid = is_valid
    three.nursery.start_soon(three.push_script, "n1", "second")
    await trio.sleep(25)
    assert (three.versions(), len(three.leaderships)) == ([0, 0, 0], 1)
    await trio.sleep(45)
    assert (three.leader == "n1") is is_valid


async def test_a_member_that_has_just_gone_silent_does_not_hold_up_the_push(three):
    three.isolate("n3")
    began = trio.current_time()
    assert [*(await three.push_script("n1", "second")).behind] == ["n3"]
    assert trio.current_time() - began < sender.STEP_SECONDS / 2


@pytest.mark.parametrize("lacks", ["the members", "a health report"])
async def test_a_node_that_has_only_just_joined_does_not_refuse_the_push(three, lacks):
    """It knows nothing of the sender yet. Like a node that is down, it catches up later."""
    joined = three.up["n3"].node
    with pytest.MonkeyPatch.context() as patch:
        if lacks == "the members":
            refusal = Mock(side_effect=NotMember("n2 is not a member of this cluster"))
            patch.setattr(three.daemons["n3"].receiver, "verify", refusal)
        else:
            patch.setattr(joined.member_health, "report_of", lambda _: None)
        three.edit("n2", "second")
        assert (await three.check("n2")).unreachable == ["n3"]
        await three.push("n2")
    await three.until(lambda: three.script("n3") == "second")


async def test_files_must_be_durable_on_a_majority_of_the_servers(machines):
    machines.witnesses.add("n3")
    await machines.form("n1", "n2", "n3")
    await machines.until(lambda: machines.starts)
    assert (await machines.push_script("n1", "second")).installed == ["n1", "n2"]
    assert not machines.daemons["n3"].receiver.why_behind()
    statement = machines.up["n3"].machine.statements.records[KIND]
    with pytest.raises(Permission, match="a witness gets no files"):
        await messages.ask(machines.up["n3"].node, "n1", Fetch(1, statement.body, 0), 1)
    machines.up["n3"].node.member_health.update(may_lead=True)
    await machines.until(lambda: machines.up["n1"].node.member_health.report_of("n3").may_lead)
    checked = machines.signed("n1", 1, is_check=True)
    for call, request in (
        (messages.CALLS[Fetch], Fetch(1, statement.body, 0)),
        (REVIEW, Review(checked)),
        *(
            (call, kind(checked))
            for kind, call in older_checks.CALLS.items()
            if kind is not older_checks.ReviewFallback
        ),
    ):
        with pytest.raises(Permission, match="a witness gets no files"):
            await messages.call(machines.up["n3"].node, "n1", call, request, 1)
    machines.up["n3"].node.member_health.update(may_lead=False)
    assert not any(b"second" in it for p, it in machines.files().items() if "n3" in p.parts)

    machines.edit("n1", "third")
    statement = machines.signed("n1", (await machines.check("n1")).version)
    machines.crash("n2")
    with pytest.raises(NoQuorum, match="needs 2 of the 2 voters that are not witnesses"):
        await machines.send("n1", statement)
    await machines.restart("n2")
    await trio.sleep(5)
    assert machines.versions() == [1, 1], "a push that has failed does not come back"


async def test_a_member_cannot_make_others_write_what_was_not_signed(three, monkeypatch):
    await three.push_script("n1", "second")
    old = three.up["n1"].machine.statements.records[KIND]
    await three.push_script("n1", "third")
    three.edit("n1", "evil")
    node, checked = three.up["n1"].node, three.signed("n1", 3, is_check=True)
    for request in (Store(checked), Store(evolve(old, version=3))):
        with pytest.raises(Permission, match="signature"):
            await messages.ask(node, "n2", request, 1)
    for request in (Review(old), Review(checked, is_fallback=True)):
        with pytest.raises(Permission, match="signature"):
            await messages.call(node, "n2", REVIEW, request, 1)
    with pytest.raises(Conflict, match="version 2 has been pushed"):
        await messages.ask(node, "n2", Store(old), 1)

    async def forged(*_):
        return Answer(data=b"evil")

    monkeypatch.setattr(three.daemons["n1"].receiver.bundles, "send", forged)
    with pytest.raises(NefiaError, match="not those that the operator has signed"):
        await messages.ask(node, "n2", Store(three.signed("n1", 3)), 1)

    await node.replica.change(PutStatement.of(checked))
    await trio.sleep(3)
    assert three.script("n2") == "third"
    assert (await three.push_script("n2", "fourth", force=True)).version == 4
    assert {three.script(name) for name in three.up} == {"fourth"}


async def test_of_two_pushes_at_once_one_wins(three):
    three.edit("n1", "one")
    three.edit("n2", "other")
    with pytest.raises(Conflict, match=r"n1: \S+/job.sh"):  # The leader's own edit.
        await three.check("n2")
    late = three.signed("n2", (await three.check("n2", force=True)).version)
    await three.send("n1", three.signed("n1", 1))
    three.edit("n2", "other")
    with pytest.raises(Conflict, match="version 1 has been pushed meanwhile"):
        await three.send("n2", late)
    assert three.script("n3") == "one"


async def test_files_that_are_edited_after_the_signature_are_not_pushed(three):
    statement = three.signed("n1", 1)
    three.edit("n1", "later")
    with pytest.raises(Conflict, match="this command has signed differ"):
        await three.send("n1", statement)


async def test_a_node_that_has_lost_its_record_installs_the_version_again(three):
    await three.push_script("n1", "second")
    three.crash("n3")
    shutil.rmtree(three.directory("n3") / ".push")
    three.edit("n3", "first")
    await three.restart("n3")
    await three.until(lambda: three.script("n3") == "second")


async def test_an_earlier_signature_does_not_displace_a_version_with_its_number(three):
    """An unused fallback has the number of the next push, and a hostile leader still has it."""
    await three.push_script("n1", "second")
    statements = three.daemons["n2"].receiver._statements
    pushed = statements.accepted(KIND)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("time.time", lambda: pushed.signed_s - 60)
        unused = operator_key.sign(
            three.directory("n1"), three.up["n1"].node.cluster_id, KIND, 1, b""
        )
    await statements._reconcile({KIND: unused})
    assert statements.accepted(KIND) == pushed
