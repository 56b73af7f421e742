"""The join port, with invited machines and with callers that must be refused.

The member is a stub that knows its configuration. The new machine runs the command line's own code.
"""

import json
from datetime import UTC, datetime
from functools import partial

import pytest
import trio

from nefia.base.errors import (
    AlreadyMember,
    Conflict,
    NefiaError,
    NoLeader,
    Permission,
    TLSFailed,
)
from nefia.base.text import format_second
from nefia.cli.cluster.join_client import ask
from nefia.config.files.sets import contents_of
from nefia.provisioning import invitations
from nefia.provisioning.join_answer import JoinAnswer
from nefia.raft.configuration import RevokedName
from nefia.tls import own_ca
from nefia.tls.certificates import NODE_LIFETIME, describe, parse_certificates
from nefia.tls.invitation import Token, is_vouched
from nefia.tls.keystore import CA, CA_KEY, MODES, write_file
from tests.config.pushed_files import small_limits as small_limits
from tests.daemon.inviting import CLUSTER, Key, Member1, Scene, new_key
from tests.daemon.inviting import scene as scene
from tests.simulation.blocking import run_blocking
from tests.tls.cluster import new_ca, write_credentials
from tests.waiting import eventually

pytestmark = [pytest.mark.simulated, pytest.mark.slow]


async def join(address: str, token: Token, key: Key | None = None) -> JoinAnswer:
    """Join as the new machine does."""
    answer, _ = await run_blocking(partial(ask, address, token, key or new_key(), "127.0.0.1:7"))
    return answer


async def test_a_machine_joins_and_is_added_once_its_daemon_runs(scene: Scene) -> None:
    address, token = await scene.invite()
    key = new_key()
    answer = await join(address, token, key)
    assert answer.node_id == "node-2"
    [certificate] = parse_certificates(answer.certificate.encode())
    assert certificate.public_key() == key.public_key()
    assert "run:" in answer.shared or '"run"' in answer.shared
    assert scene.member.members == ["node-1"]
    assert (await join(address, token, key)).node_id == "node-2", "its answer may have been lost"
    scene.member.runs.add("node-2")
    await eventually(lambda: "node-2" in scene.member.members)
    await eventually(lambda: not scene.inviter._address)
    assert address not in scene.listeners, "the port is open only while an invitation is"
    stored = scene.directory / invitations.FILE_NAME
    assert json.loads(stored.read_text()) == []
    assert stored.stat().st_mode & 0o777 == 0o600


async def test_unpushed_edits_are_handed_on_only_by_force(scene: Scene) -> None:
    earlier = (*await scene.invite(), new_key())
    scene.member.edits.append("services[0].run")
    with pytest.raises(Conflict, match=r"differs from other members in services"):
        await scene.invite("node-3")
    with pytest.raises(NefiaError, match=r"differs from other members in services"):
        await join(*earlier)
    for node_id, options in {"node-3": {"force": True}, "node-4": {"witness": True}}.items():
        invited = await scene.inviter.invite(node_id, **options)
        assert (await join(invited.address, Token.parse(invited.token))).node_id == node_id
    scene.member.edits.clear()
    assert (await join(*earlier)).node_id == "node-2"


async def test_a_node_that_is_removed_at_once_is_not_added_again(scene: Scene) -> None:
    await join(*await scene.invite())
    scene.member.runs.add("node-2")
    await eventually(lambda: "node-2" in scene.member.members)
    scene.member.members.remove("node-2")
    await eventually(lambda: not scene.inviter._address)
    assert scene.member.members == ["node-1"]


async def test_a_follower_forwards_the_join_with_the_cas_signature(
    scene: Scene,
) -> None:
    scene.member.leads = False
    await join(*await scene.invite())
    scene.member.runs.add("node-2")
    await eventually(lambda: scene.member.forwarded)
    [request] = scene.member.forwarded
    cas = parse_certificates((scene.directory / CA).read_bytes())
    said = {
        "cluster_id": CLUSTER,
        "node_id": "node-2",
        "address": request.addr,
        "first_second": request.first_second,
    }
    assert is_vouched(request.invitation, cas, now=scene.now, **said)


async def test_an_uninvited_caller_gets_nothing(scene: Scene) -> None:
    """The cases are no token, a replaced one, a used one and an expired one."""
    address, replaced = await scene.invite()
    _, token = await scene.invite()
    guessed = Token(bytes(len(token.secret)), token.ca_fingerprint)
    for wrong in (replaced, guessed):
        with pytest.raises(Permission, match="not valid here: it has expired or been used"):
            await join(address, wrong)
    await join(address, token)
    with pytest.raises(Permission, match="used already, by another machine"):
        await join(address, token)
    _, late = await scene.invite("node-3")
    [*_, invitation] = scene.inviter._invitations
    invitation.until = scene.now
    with pytest.raises(Permission, match="it has expired"):
        await join(address, late)


def began(answer: JoinAnswer) -> int:
    [certificate] = parse_certificates(answer.certificate.encode())
    return describe(certificate).shown.began_s


@pytest.mark.release
async def test_a_thief_that_came_first_is_locked_out_when_the_right_machine_is_added(
    scene: Scene,
) -> None:
    """The thief has a certificate for the id, from any member, although it never was a member."""
    stolen = await scene.invite()
    # Start at a full second, so that the rest can fit into one.
    await trio.sleep(1 - scene.now % 1)
    thief = await join(*stolen)
    address, token = await scene.invite()
    key = new_key()
    right = await join(address, token, key)
    assert began(await join(address, token, key)) == began(right), "its answer may have been lost"
    scene.member.runs.add("node-2")
    await eventually(lambda: "node-2" in scene.member.members)
    assert scene.member.first_second == began(right) > began(thief)


async def test_a_revoked_node_gets_a_certificate_that_is_not_locked_out(scene: Scene) -> None:
    """That holds whatever the clocks of the former leader and of this member say."""
    later = int(scene.now) + 100
    scene.member.locks = (RevokedName("node-2", later, 9, 2),)
    assert began(await join(*await scene.invite())) == later


async def test_an_id_that_is_revoked_far_ahead_gets_nothing(scene: Scene) -> None:
    address, token = await scene.invite()
    later = int(scene.now) + 100 * 24 * 3600
    scene.member.locks = (RevokedName("node-2", later, 1, 2),)
    for attempt in (scene.invite, lambda: join(address, token)):
        with pytest.raises(Permission, match=format_second(later)) as refused:
            await attempt()
        assert "another id" in refused.value.hint
    assert len(scene.member.recorded) == 1
    assert (await join(*await scene.invite("node-3"))).node_id == "node-3"


async def test_of_two_machines_with_one_token_one_gets_in(scene: Scene) -> None:
    address, token = await scene.invite()
    outcomes: list[object] = []

    async def race() -> None:
        try:
            outcomes.append(await join(address, token))
        except NefiaError as error:
            outcomes.append(error)

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(race)
    assert (
        sorted(type(outcome).__name__ for outcome in outcomes)
        == ["JoinAnswer"] + ["Permission"] * 3
    )


async def test_no_present_members_name_is_given_away(scene: Scene) -> None:
    with pytest.raises(AlreadyMember):
        await scene.inviter.invite("node-1")
    address, token = await scene.invite()
    scene.member.members.append("node-2")  # It was added by hand meanwhile.
    with pytest.raises(NefiaError):
        await join(address, token)


async def test_without_the_ca_key_no_invitation_is_made(scene: Scene) -> None:
    (scene.directory / CA_KEY).unlink()
    with pytest.raises(TLSFailed, match="cannot use the CA key"):
        await scene.inviter.invite("node-2")


async def test_a_token_is_shown_to_no_other_cluster(scene: Scene) -> None:
    address, token = await scene.invite()
    with pytest.raises(TLSFailed, match="not a member of the cluster that issued the invitation"):
        await join(address, Token(token.secret, bytes(len(token.ca_fingerprint))))
    [invitation] = scene.inviter._invitations
    assert not invitation.key, "nothing was asked"


@pytest.mark.release
async def test_guessing_does_not_invalidate_the_invitations_of_others(scene: Scene) -> None:
    address, token = await scene.invite()
    for _ in range(120):
        with pytest.raises(Permission):
            await join(address, Token(bytes(len(token.secret)), token.ca_fingerprint))
    assert (await join(address, token)).node_id == "node-2"


async def test_invitations_outlive_the_daemon(scene: Scene, nursery: trio.Nursery) -> None:
    _, token = await scene.invite()
    again = scene.restarted()
    nursery.start_soon(again.run)
    await eventually(lambda: again._address)
    assert (await join(again._address, token)).node_id == "node-2"


def refuse_writes(*_: object) -> None:
    raise Permission("no room left")


async def test_no_certificate_is_issued_until_the_token_is_bound_on_disk(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    address, token = await scene.invite()
    key = new_key()
    with monkeypatch.context() as patch:
        patch.setattr(invitations, "write_file", refuse_writes)
        for _ in range(2):
            with pytest.raises(Permission, match="node-1 cannot save the invitation: no room"):
                await join(address, token, key)
    assert (await join(address, token, key)).node_id == "node-2"
    again = scene.restarted()
    nursery.start_soon(again.run)
    await eventually(lambda: again._address)
    with pytest.raises(Permission, match="used already"):
        await join(again._address, token)


async def test_a_token_is_not_replaced_unless_that_is_saved(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier = await scene.invite()
    with monkeypatch.context() as patch:
        patch.setattr(invitations, "write_file", refuse_writes)
        with pytest.raises(Permission, match="cannot save"):
            await scene.invite()
    assert (await join(*earlier)).node_id == "node-2"


async def test_nothing_is_handed_out_unless_it_is_recorded(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> int:
        raise NoLeader("no leader is known")

    invited = await scene.invite()
    monkeypatch.setattr(Member1, "record", fail)
    with pytest.raises(NoLeader):
        await join(*invited)
    with pytest.raises(NoLeader):
        await scene.invite("node-3")
    assert scene.inviter.pending() == ["node-2"]


async def test_an_addition_that_the_inviter_has_missed_ends_the_invitation(scene: Scene) -> None:
    """The node was added and removed again, and only the addition's revocation shows it."""
    first = began(await join(*await scene.invite()))
    scene.member.locks = (RevokedName("node-2", first, 9, 2),)
    scene.member.runs.add("node-2")
    await eventually(lambda: not scene.inviter.pending())
    assert scene.member.members == ["node-1"]


async def test_an_edit_that_is_not_in_force_is_not_handed_out(scene: Scene) -> None:
    path = scene.directory / "nefia.yaml"
    path.write_text(path.read_text().replace('["true"]', '["a draft'))
    assert "true" in (await join(*await scene.invite())).shared


async def test_the_answer_has_the_fields_of_the_releases_in_their_order(scene: Scene) -> None:
    fields = "node_id cluster_id certificate authority bind_host peers shared shared_mode files"
    text = (await join(*await scene.invite())).encode()
    assert [*json.loads(text)] == [*fields.split(), "trust", "sealed_key", "carried_over"]
    assert text == json.dumps(json.loads(text))


async def test_a_witness_gets_no_files_and_no_operator_key(scene: Scene) -> None:
    script, path = scene.directory / "job.sh", scene.directory / "nefia.yaml"
    script.write_text("#!/bin/sh\n")
    script.chmod(0o700)
    path.write_text(path.read_text().replace('["true"]', json.dumps([str(script)])))
    scene.reload()
    answers = []
    for node_id, witness in (("server", False), ("witness", True)):
        invited = await scene.inviter.invite(node_id, witness, "sealed")
        answers.append(await join(invited.address, Token.parse(invited.token)))
    server, witness = answers
    assert [(each.path, each.mode) for each in server.files] == [(str(script), 0o700)]
    assert server.files[0].optional, "a script of the new machine's own is no conflict"
    assert server.sealed_key == "sealed"
    assert (witness.files, witness.sealed_key) == ([], "")
    assert "services" not in witness.shared
    ca = own_ca.load_ca(scene.inviter._files)
    for answer in answers:
        first = own_ca.parse_certificate(answer.certificate.encode())
        later = own_ca.certify(ca, first, answer.node_id, NODE_LIFETIME, datetime.now(UTC))
        for certificate in (first, own_ca.parse_certificate(later)):
            assert describe(certificate).shown.is_witness == (answer is witness)


async def test_a_ca_rotation_ends_the_invitations_and_later_ones_work(scene: Scene) -> None:
    await join(*await scene.invite("joined"))
    address, unused = await scene.invite("unused")
    old = own_ca.parse_certificate((scene.directory / CA).read_bytes())
    scene.inviter._replaced_cas = lambda: [own_ca.key_of(old)]
    scene.member.runs.add("joined")
    assert scene.inviter.pending() == []
    with pytest.raises(TLSFailed, match="being replaced"):
        await scene.invite()
    await eventually(lambda: not scene.inviter._invitations and address not in scene.listeners)
    assert scene.member.members == ["node-1"]
    new = new_ca()
    write_credentials(scene.directory, new, "node-1")
    write_file(scene.directory / CA_KEY, new.key, MODES[CA_KEY])
    address, token = await scene.invite()
    assert (await join(address, token)).authority == new.certificate.decode()
    with pytest.raises(TLSFailed) as refused:
        await join(address, unused)
    assert "If the CA was replaced" in refused.value.hint


@pytest.mark.parametrize(
    ("name", "more"),
    [
        ("invitations.json", {}),
        ("invitations.2.json", {"witness": True, "sealed_key": "", "ca": ""}),
    ],
)
async def test_the_invitations_of_an_earlier_version_are_kept(
    scene: Scene, name: str, more: dict[str, object]
) -> None:
    saved = {"node_id": "node-2", "secret": "00", "until": scene.now + 60, "key": ""}
    (scene.directory / name).write_text(json.dumps([saved | more]))
    assert [each.node_id for each in scene.restarted()._unexpired()] == ["node-2"]


@pytest.mark.usefixtures("small_limits")
async def test_large_files_reach_the_new_machine(scene: Scene) -> None:
    (scene.directory / "app").mkdir()
    (scene.directory / "app/main.js").write_text("a" * 200)
    settings = json.loads(scene.config.text)
    settings["services"][0]["files"] = [str(scene.directory / "app")]
    (scene.directory / "nefia.yaml").write_text(json.dumps(settings))
    scene.reload()
    address, token = await scene.invite()
    key = new_key()
    asking = partial(ask, address, token, key, "127.0.0.1:7", scene.directory / "spool")
    answer, _ = await run_blocking(asking)
    assert [*map(bytes, contents_of(answer.file_sets).values())] == [b"a" * 200]
