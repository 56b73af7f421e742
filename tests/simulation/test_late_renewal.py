"""Each condition for the renewal of an expired member. `renewal_mutants` removes them in turn."""

import shlex
import shutil
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from nefia.api.certificates import RenewCertificate
from nefia.api.remarks.daemon import MembersExpired, RenewByHand
from nefia.base.errors import NefiaError, NotMember, Permission, TLSFailed
from nefia.config.push.store import Version
from nefia.net.channel import Channel, Disconnected, FrameKind
from nefia.net.dialer import hello_to
from nefia.net.handshake import PROBE, encode
from nefia.node.placement.member_health import HealthReport
from nefia.node.replication.replica import Replica
from nefia.provisioning import renewal_connection
from nefia.provisioning.renewal_connection import Question
from nefia.state.codec import FEATURES
from nefia.tls import own_ca
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import CA_KEY
from nefia.tls.network import TlsNetwork, prepare
from tests.net.net_memory import NodeNetwork
from tests.simulation.scripted import ALL, Script, play

pytestmark = pytest.mark.release

LONG_ENOUGH_SECONDS = 20
"""A renewal that is granted takes about 12 s from a daemon's start."""


def copy_of(it: Script, name: str) -> TlsNetwork:
    """Return the network of another machine that has this node's present key and certificate."""
    setup = prepare(load_credentials(it.world.machines[name].files))
    return TlsNetwork(NodeNetwork(it.world.network, "copy"), setup)


async def ask(it: Script, through: TlsNetwork, name: str, *, wants: bool) -> str:
    clock, address = it.world.up[name].clock, it.world.addresses[name]
    answered = await renewal_connection.ask(through, clock, address, Question(wants), 8.0)
    return answered.answer.certificate


async def stays_out(it: Script, name: str) -> None:
    before = it.certificate(name)
    await trio.sleep(LONG_ENOUGH_SECONDS)
    assert it.certificate(name) == before
    assert not it.world.up["n1"].node.certificate_of(name)


@pytest.mark.parametrize("revoke", [False, True])
def test_a_removed_node_stays_out(revoke: bool) -> None:
    async def script(it: Script) -> None:
        it.stop(["n3"])  # So it does not know.
        await it.order("remove_peer", id="n3", revoke=revoke)
        await it.off_for_400_days(["n1", "n3"])  # No leader can object.
        await stays_out(it, "n3")
        reason = "cluster invite or nefia cert issue" if revoke else "does not know n3 as a member"
        for _ in range(300):  # It says the same while it asks again.
            await trio.sleep(0.01)
            said = it.why("n3")
            assert reason in said
            assert "was removed, stop its daemon or invite it again" in said
            assert "cert issue --node" not in said
        with pytest.raises(NotMember):  # It is not even told the members.
            await ask(it, copy_of(it, "n3"), "n1", wants=False)
        await it.reboot(["n2"])
        await it.comes_back(["n1", "n2"])

    play(script)


def test_a_revoked_certificate_stays_out_although_its_key_is_a_members() -> None:
    async def script(it: Script) -> None:
        old = it.files_of("n3")
        await it.order("remove_peer", id="n3")
        it.recertify("n3", days=0)
        began = it.certificate("n3").shown.began_s
        await it.reboot(["n3"])
        await it.order("add_peer", id="n3", addr="n3:9700", first_second=began)
        await it.until(lambda: it.newest_key("n3", "n1"))
        it.stop(["n3"])
        it.install("n3", old)
        await it.off_for_400_days([])
        await it.reboot(["n1"])
        for wants in (False, True):
            with pytest.raises(NotMember, match="were revoked"):
                await ask(it, copy_of(it, "n3"), "n1", wants=wants)

    play(script)


async def rekey(it: Script, name: str, known_on: tuple[str, ...]) -> dict[str, bytes]:
    """Give a running node a new key, and return its old files."""
    old, key = it.files_of(name), it.rekey(name)
    await it.until(lambda: all(it.newest_key(name, on) == key for on in known_on))
    return old


def test_a_key_that_was_replaced_while_its_node_ran_is_the_one_that_returns() -> None:
    async def script(it: Script) -> None:
        await rekey(it, "n3", ALL)
        await it.off_for_400_days(ALL)
        await it.comes_back(ALL)

    play(script)


def test_a_replaced_key_stays_out() -> None:
    async def script(it: Script) -> None:
        old = await rekey(it, "n3", ALL)
        it.stop(ALL)
        it.install("n3", old)
        await it.off_for_400_days(["n1", "n3"])
        await stays_out(it, "n3")
        assert "n1 knows n3 by another key" in it.why("n3")

    play(script)


def test_a_valid_certificate_with_an_unknown_key_is_not_renewed_here() -> None:
    async def script(it: Script) -> None:
        it.stop(it.world.names)
        it.rekey("n3")
        await it.reboot(["n1", "n3"])
        with pytest.raises(TLSFailed, match="knows n3 by another key"):
            await ask(it, copy_of(it, "n3"), "n1", wants=True)

    play(script, size=5)


def test_a_member_must_answer_at_its_recorded_address() -> None:
    async def script(it: Script) -> None:
        await it.off_for_400_days(["n1"])
        with pytest.raises(TLSFailed, match="does not reach n3 at its recorded address"):
            await ask(it, copy_of(it, "n3"), "n1", wants=True)

    play(script)


def test_the_same_key_must_answer_there() -> None:
    async def script(it: Script) -> None:
        copy = copy_of(it, "n3")
        await it.off_for_400_days([])
        it.rekey("n3")
        await it.reboot(["n1", "n3"])
        with pytest.raises(TLSFailed, match="does not reach n3 at its recorded address"):
            await ask(it, copy, "n1", wants=True)

    play(script)


def test_the_renewal_connection_can_do_nothing_else() -> None:
    async def script(it: Script) -> None:
        await it.off_for_400_days(["n1", "n3"])
        process = it.world.up["n3"]
        stream = await copy_of(it, "n3").dial_for_renewal("n1:9700")
        channel, hello = Channel(stream, process.clock, 1 << 20), process.node._identity()
        await channel.send(FrameKind.HANDSHAKE, encode(hello_to(hello, PROBE, "n1")))
        with pytest.raises(Disconnected):
            await channel.receive_one()

    play(script)


def test_an_ordinary_connection_refuses_an_expired_member() -> None:
    async def script(it: Script) -> None:
        it.stop(["n3"])
        it.recertify("n3", days=-366)
        await it.reboot(["n3"])
        await trio.sleep(5)
        assert not it.world.up["n1"].node.certificate_of("n3")
        assert [*it.status("n1").find(MembersExpired)] == [MembersExpired(("n3",))]

    play(script)


def test_only_a_members_newest_key_may_be_early() -> None:
    async def script(it: Script) -> None:
        it.stop(["n3"])
        it.rekey("n3", days=200)
        await it.reboot(["n3"])
        await stays_out(it, "n3")

    play(script)


def test_a_minority_of_wrong_clocks_revives_no_certificate() -> None:
    async def script(it: Script) -> None:
        (it.world.machines["n1"].etc / CA_KEY).unlink()
        await it.off_for_400_days([])
        it.set(["n3"], -400)
        await it.reboot(["n1", "n3"])
        await stays_out(it, "n3")

    play(script)


# A holder of the CA key that has missed a change.


async def missed_by_holder(it: Script) -> None:
    it.stop(["n1"])
    await it.until(lambda: it.world.leader)


def test_without_a_leader_a_certificate_lasts_an_hour_and_fetches_no_files() -> None:
    async def script(it: Script) -> None:
        await missed_by_holder(it)
        it.stop(["n5"])
        await it.order("remove_peer", id="n5", revoke=True, force=True)
        await it.off_for_400_days(["n1", "n5"])
        holder = it.world.up["n1"].node
        await it.until(lambda: holder.certificate_of("n5"))
        new = it.certificate("n5")
        assert new.not_after - new.not_before == timedelta(hours=1)
        bundles = it.world.machines["n1"].provisioner.receiver.bundles
        is_server = patch.object(holder.member_health, "report_of", lambda _: HealthReport())
        with is_server, pytest.raises(NefiaError) as caught:
            await bundles.send("n5", Version(1, bytes(32)), 0)
        assert caught.type is Permission
        await it.reboot(["n2"])  # Its log has the revocation, but no leader says it is committed.
        knowing = it.world.machines["n2"].credentials.network.judge
        assert knowing.is_withdrawn(new.shown)
        await it.reboot(["n3"])
        await it.comes_back(ALL)
        assert it.certificate("n5") == new
        assert not holder.certificate_of("n5")

    play(script, size=5)


def test_members_refuse_a_provisional_certificate_for_a_key_they_know_as_replaced() -> None:
    async def script(it: Script) -> None:
        await missed_by_holder(it)
        old = await rekey(it, "n5", ("n2", "n3"))
        it.stop(["n5"])
        it.install("n5", old)
        await it.off_for_400_days(["n1", "n5"])
        await it.until(lambda: it.certificate("n5").is_provisional)
        await it.reboot(["n2", "n3"])
        await it.comes_back(ALL)
        await trio.sleep(5)
        assert it.certificate("n5").is_provisional
        assert not it.world.up["n2"].node.certificate_of("n5")

    play(script, size=5)


def test_members_refuse_a_provisional_certificate_of_a_node_they_know_as_removed() -> None:
    async def script(it: Script) -> None:
        await missed_by_holder(it)
        it.stop(["n5"])
        await it.order("remove_peer", id="n5", force=True)
        await it.off_for_400_days(["n1", "n5"])
        await it.until(lambda: it.certificate("n5").is_provisional)
        provisional = it.certificate("n5")
        it.stop(["n1"])
        it.recertify("n2", days=0)
        await it.reboot(["n2"])
        stream = await copy_of(it, "n5").dial("n2:9700")
        with pytest.raises(trio.BrokenResourceError), trio.move_on_after(1):
            await stream.receive_some()
        await it.reboot(["n1", "n3"])
        await it.comes_back(ALL)
        it.days_pass(1 / 24)
        await it.until(lambda: "does not know n5 as a member" in it.why("n5"))
        assert it.certificate("n5") == provisional

    play(script, size=5)


@contextmanager
def told_by_leader(it: Script, leader: str, **keys: str) -> Iterator[None]:
    """Make n1 follow `leader`, which lists n1's own members, but with these keys. "" omits one."""
    node = it.world.up["n1"].node
    real = node.list_members

    async def list_members() -> object:
        view = await real()
        for member in view.members:
            member.key = keys.get(member.id, member.key)
        view.members, view.note = [each for each in view.members if each.key], None
        return view

    kind = type("Told", (type(node),), {"leader_id": leader})
    with patch.object(node, "list_members", list_members):
        node.__class__, before = kind, type(node)
        yield
        node.__class__ = before


@pytest.mark.parametrize(("key", "error"), [("", "does not know"), ("other", "by another key")])
def test_the_leader_overrules_the_holder(key: str, error: str) -> None:
    async def script(it: Script) -> None:
        await it.off_for_400_days(["n1", "n3"])
        with told_by_leader(it, "n1", n3=key), pytest.raises(NefiaError, match=f"leader.*{error}"):
            await ask(it, copy_of(it, "n3"), "n1", wants=True)

    play(script)


def test_a_provisional_leader_confirms_nobody_without_a_majority() -> None:
    async def script(it: Script) -> None:
        await it.off_for_400_days(["n1", "n5"])
        expired = it.files_of("n5")["cluster-cert.pem"].decode()
        holder = it.world.up["n1"].node
        await it.until(lambda: holder.certificate_of("n5"))
        with told_by_leader(it, "n5"), patch.object(Replica, "feature_level", FEATURES):
            await trio.sleep(10)
            assert it.certificate("n5").is_provisional
            with pytest.raises(TLSFailed, match="has only a provisional certificate"):
                await it.world.up["n5"].node.forwarder.ask("n1", RenewCertificate(expired), 5.0)

    play(script, size=5)


# Where the operator is needed.


async def type_in(it: Script, lines: list[str], directory: Path) -> None:
    """Run the commands that `why` has printed on n1, which reaches all nodes' files."""
    for words in map(shlex.split, lines):
        with chdir(directory), patch("nefia.cli.cert.datetime", it.world.datetime):
            if words[0] == "scp":
                shutil.copy(words[1], words[2].partition(":")[2])
            else:
                assert (await it.shell.run("n1", *words[1:])).code == 0


def commands(it: Script, name: str, after: str) -> list[str]:
    """Return the first run of indented lines after a sentence with these words."""
    lines = it.why(name).partition(after)[2].splitlines()[1:]
    return lines[: next((n for n, line in enumerate(lines) if line[0] != " "), len(lines))]


def test_why_prints_commands_that_renew_a_node_whose_holder_is_down(tmp_path: Path) -> None:
    async def script(it: Script) -> None:
        await it.off_for_400_days(["n2", "n3"])
        assert "recover" not in it.why("n2")
        await it.until(lambda: all([*it.status(name).find(RenewByHand)] for name in ("n2", "n3")))
        assert "recover" not in it.why("n2")
        for name in ("n2", "n3"):
            own, holders = (str(it.world.machines[each].etc) for each in (name, "n1"))
            issue, *copies = commands(it, name, "On the machine that has")
            await type_in(it, [issue.replace(own, holders), *copies], tmp_path)
        await it.comes_back(["n2", "n3"])
        assert [it.certificate(name).is_witness for name in ("n2", "n3")] == [False, True]

    play(script, witness="n3")


def test_why_prints_commands_that_replace_an_expired_ca(tmp_path: Path) -> None:
    async def script(it: Script) -> None:
        it.days_pass(3650)
        await trio.sleep(LONG_ENOUGH_SECONDS)  # The daemons outlive their CA.
        await it.reboot(ALL)
        assert "the CA CN=nefia n1 has expired" in it.why("n2")
        assert "recover" not in it.why("n2")
        lines = commands(it, "n1", "Create a new CA")
        lines += [line for name in ALL for line in commands(it, name, "There, run")]
        lines += commands(it, "n1", "Give one member")
        it.stop(ALL)
        it.world.on_files = it.world.on_start = lambda machine: None
        await type_in(it, lines, tmp_path)
        await it.reboot(ALL)
        await it.comes_back(ALL)
        assert own_ca.load_ca(it.world.machines["n1"].files) != it.ca

    play(script)
