"""`nefia cert rotate-ca`: the steps in every order, and the command on a running cluster."""

import errno
from datetime import timedelta
from itertools import permutations
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from nefia.api.certificates import Progress, Report, SurveyedMember
from nefia.api.remarks.daemon import RotationUnconfirmed
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NewerFormat,
    NotFound,
    Permission,
    TLSFailed,
)
from nefia.cli.cert import rotation as command
from nefia.diagnosis.why import explain
from nefia.provisioning.rotation import Rotation
from nefia.tls import operator_key, own_ca
from nefia.tls.ca_rotation import RETIRED_CA_KEY, RotationPlan, Step, progress_of
from nefia.tls.certificates import private_key
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import CA, CA_KEY, KEY, OPERATOR_PIN, write_files
from nefia.tls.openssl import ExtendedKeyUsageOID, hashes, x509
from nefia.tls.own_ca import key_of, parse_certificate
from tests.tls.certificates import bake, signer, write
from tests.tls.cluster import (
    DUE,
    LIFETIME,
    ago,
    error_of,
    new_ca,
    soon,
    tls_cluster,
    write_credentials,
)

pytestmark = [pytest.mark.simulated, pytest.mark.slow]

NOW = timedelta()
IDS = ("a", "b", "c")


def name_of(ca):
    return key_of(parse_certificate(ca.certificate))


def plan_for(old, new, certificates):
    return RotationPlan(
        ca=new.certificate.decode(),
        ca_key=name_of(new),
        replaces=[name_of(old)],
        certificates=certificates,
        left_out={},
    )


def explore(plan):
    """Return every reachable state of three members, as the number of steps that each has taken."""
    old, new = plan.replaces[0], plan.ca_key
    stages = [
        Progress(*each)
        for each in (([old], old), ([old, new], old), ([old, new], new), ([new], new))
    ]
    seen, open_states = set(), [(0, 0, 0)]
    while open_states:
        seen.add(state := open_states.pop())
        progress = {node_id: stages[taken] for node_id, taken in zip(IDS, state, strict=True)}
        for n, node_id in enumerate(IDS):
            step = plan.next_step(node_id, progress[node_id])
            others = {each: progress[each] for each in IDS if each != node_id}
            following = (*state[:n], state[n] + 1, *state[n + 1 :])
            if step and not plan.blockers(step, others) and following not in seen:
                open_states.append(following)
    refusals = [
        state
        for state in seen
        for one, other in permutations(state, 2)
        if stages[one].issuer not in stages[other].trusted
    ]
    return seen, refusals


def test_members_accept_each_other_in_every_order_of_steps_because_they_wait(monkeypatch):
    plan = plan_for(new_ca(), new_ca(), dict.fromkeys(IDS, ""))
    seen, refusals = explore(plan)
    assert (3, 3, 3) in seen
    assert not refusals
    monkeypatch.setattr(RotationPlan, "blockers", lambda *_: [])
    assert explore(plan)[1]


def test_a_member_that_does_not_answer_blocks_all_but_the_first_step():
    plan = plan_for(new_ca(), new_ca(), {})
    assert [plan.blockers(step, {"b": None}) for step in Step] == [[], ["b"], ["b"]]


def test_the_steps_leave_other_cas_alone_and_may_be_repeated(tmp_path):
    old, new, foreign = new_ca(), new_ca(), signer("other").pem
    files = write_credentials(tmp_path, old, "a")
    files.ca.write_bytes(foreign + old.certificate)
    write_files(tmp_path, {CA_KEY: old.key})
    pem = own_ca.certify(new, load_credentials(files).certificate, "a", LIFETIME, ago(NOW))
    plan = plan_for(old, new, {"a": pem.decode()})
    plan.pending_key(files).write_bytes(new.key)
    for step in Step:
        assert plan.next_step("a", progress_of(load_credentials(files))) is step
        plan.take(step, files, "a", ago(NOW))
        plan.take(step, files, "a", ago(NOW))
        assert (tmp_path / CA_KEY).exists() == (step is not Step.TRUST), "the old CA invites nobody"
    assert (files.ca.read_bytes(), files.cert.read_bytes()) == (foreign + new.certificate, pem)
    assert (tmp_path / CA_KEY).read_bytes() == new.key
    assert (tmp_path / RETIRED_CA_KEY).read_bytes() == old.key


def test_no_step_switches_to_a_certificate_that_cannot_connect(tmp_path):
    old, new = new_ca(), new_ca()
    files = write_credentials(tmp_path, old, "a")
    pem = own_ca.certify(new, load_credentials(files).certificate, "a", LIFETIME, ago(NOW))
    # OpenSSL takes the first copy of a CA, and this copy is limited to servers.
    ca = own_ca.parse_certificate(new.certificate)
    limited = (
        x509.CertificateBuilder(ca.issuer, ca.subject, ca.public_key(), 1, ago(DUE), ago(-DUE))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(private_key(new.key), hashes.SHA256())
    )
    files.ca.write_bytes(old.certificate + own_ca.pem_of(limited) + new.certificate)
    before = files.cert.read_bytes()
    with pytest.raises(TLSFailed, match="may not issue certificates"):
        plan_for(old, new, {"a": pem.decode()}).take(Step.SWITCH, files, "a", ago(NOW))
    assert files.cert.read_bytes() == before


def test_a_certificate_from_another_ca_is_never_touched(tmp_path):
    loaded = load_credentials(write(tmp_path, bake("both", "a")))
    plan = plan_for(new_ca(), new_ca(), {"a": ""})
    plan.replaces.extend(map(key_of, loaded.cas))
    assert plan.next_step("a", progress_of(loaded)) is None
    report = Report(own_ca.pem_of(loaded.certificate).decode(), Progress([], ""), "", "", "", [])
    with pytest.raises(Exception, match="not from nefia's own CA"):
        command._candidate(SurveyedMember("a", "", True, "", 0, report, None), loaded.cas, "")


def test_a_plan_of_a_later_format_is_refused():
    plan = plan_for(new_ca(), new_ca(), {})
    assert RotationPlan.decode(plan.encode()) == plan
    with pytest.raises(NewerFormat):
        RotationPlan.decode(plan.encode().replace(b'"format":1', b'"format":2'))


def has_finished(member, old):
    loaded = member.daemon._credentials.in_use
    return len(loaded.cas) == 1 and key_of(loaded.cas[0]) != name_of(old)


@pytest.mark.release
async def test_a_lost_ca_is_replaced_from_a_follower_without_an_election(capsys):
    async with tls_cluster(holder=None) as cluster:
        leader, follower, pinning = cluster.members
        keys = [member.key for member in cluster.members]
        before = [member.contents() for member in cluster.members]
        term = leader.node.status().term

        await follower.rotate_ca([], dry_run=True)
        shown = capsys.readouterr().out
        assert all(key in shown for key in keys)
        assert isinstance(await error_of(follower.rotate_ca([])), InvalidArgument)
        assert isinstance(await error_of(follower.rotate_ca(keys[:2])), Conflict)
        assert isinstance(await error_of(follower.rotate_ca([*keys[:2], "0" * 64])), Conflict)
        assert isinstance(await error_of(follower.rotate_ca(keys, leader.id)), Conflict)
        assert isinstance(await error_of(pinning.rotate_ca(keys)), NotFound)
        pin = pinning.directory / OPERATOR_PIN
        pin.write_bytes(operator_key.new_files()[OPERATOR_PIN])
        refusal = await error_of(follower.rotate_ca(keys))
        assert (type(refusal), pinning.id in refusal.message) == (Permission, True)
        pin.write_bytes(before[2][OPERATOR_PIN])
        assert [member.contents() for member in cluster.members] == before

        await follower.rotate_ca(keys)
        for member, earlier in zip(cluster.members, before, strict=True):
            assert has_finished(member, cluster.ca)
            assert member.contents()[KEY] == earlier[KEY]
            assert member.contents()[CA] == follower.contents()[CA]
            assert (CA_KEY in member.contents()) == (member is follower)
        await cluster.require_connected()
        await soon(lambda: all(m.node.status().ca_key_on for m in cluster.members))
        assert not any(member.warning for member in cluster.members)
        assert (leader.node.leads, leader.node.status().term) == (True, term)
        assert (await follower.ask("invite", id="node-4"))["token"]


@pytest.mark.release
@pytest.mark.parametrize("step", Step)
async def test_the_rotation_finishes_when_the_leader_is_killed_at_a_step(step, monkeypatch):
    async with tls_cluster() as cluster:
        leader, follower, _ = cluster.members
        rotation, reached = leader.daemon._provisioner.certificates._rotation, trio.Event()
        take = rotation.take

        async def take_until_killed(plan, next_step):
            if next_step is step:
                reached.set()
                await trio.sleep_forever()
            await take(plan, next_step)

        rotation.take = take_until_killed
        monkeypatch.setattr(command, "_wait", lambda *_: None)
        await follower.rotate_ca([member.key for member in cluster.members])
        await reached.wait()
        if step is Step.SWITCH:
            await soon(lambda: CA_KEY in follower.contents())
        if step is Step.DISTRUST:
            await soon(lambda: has_finished(follower, cluster.ca))
        else:
            await soon(lambda: follower.warning)
            await trio.sleep(3)
            progress = progress_of(follower.credentials)
            assert name_of(cluster.ca) in progress.trusted, "the leader still needs the old CA"
            assert (progress.issuer == name_of(cluster.ca)) == (step is Step.TRUST)
        await leader.kill()
        said = "{} may not have finished it" if step is Step.DISTRUST else "rotation waits for {}"
        await soon(lambda: said.format(leader.id) in follower.warning)
        if step is Step.SWITCH:  # A member that has switched need not wait to use the new CA.
            await soon(lambda: follower.node.status().ca_key_on == follower.id)
            assert (await follower.ask("invite", id="node-4"))["token"]
        await cluster.require_connected()
        await leader.start()
        await soon(lambda: all(has_finished(member, cluster.ca) for member in cluster.members))
        await cluster.require_connected()
        await soon(lambda: "rotation" not in follower.warning)


async def test_an_absent_member_and_the_old_ca_are_locked_out_and_revocations_stay():
    async with tls_cluster() as cluster:
        leader, follower, absent = cluster.members
        await leader.ask("add_peer", id="node-9", addr="127.0.0.1:9", preflight=False, wait=False)
        await leader.ask("remove_peer", id="node-9", revoke=True)
        revoked = leader.node.replica.raft.log.configuration.revoked_names
        await absent.kill()
        await leader.ask("invite", id="node-4")
        refusal = await error_of(follower.rotate_ca([leader.key, follower.key]))
        assert "--without node-4" in refusal.hint
        assert await error_of(follower.rotate_ca([], dry_run=True)), "a dry run refuses too"
        await leader.rotate_ca([leader.key, follower.key], "node-4")
        assert leader.daemon._provisioner.inviter.pending() == []
        assert leader.contents()[RETIRED_CA_KEY] == cluster.ca.key
        assert leader.node.replica.raft.log.configuration.revoked_names == revoked != ()
        assert f"replaced without {absent.id}" in follower.warning
        await absent.start()
        members = (await leader.ask("certificate_survey"))["members"]
        assert "is not signed by a CA" in members[2]["error"]
        await leader.ask("remove_peer", id=absent.id)
        assert "replaced without" not in leader.warning
        invited = {
            "first_second": int(ago(LIFETIME).timestamp()),
            "preflight": False,
            "wait": False,
        }
        await leader.ask("add_peer", id="late", addr="127.0.0.1:9", **invited)
        assert "replaced without late" in leader.warning


@pytest.mark.release
async def test_a_disk_error_in_a_step_is_reported_and_retried(monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    async with tls_cluster() as cluster:
        first = cluster.members[0]
        monkeypatch.setattr(command, "_wait", lambda *_: None)
        with monkeypatch.context() as patch:
            patch.setattr(RotationPlan, "take", fail)
            await first.rotate_ca([member.key for member in cluster.members])
            await soon(lambda: "Input/output error" in first.warning)
        await soon(lambda: len(first.credentials.cas) == 2)


async def test_the_status_mentions_a_rotation_before_a_silent_member_has_timed_out(monkeypatch):
    async def never(*_):
        await trio.sleep_forever()

    async with tls_cluster() as cluster:
        first, second, _ = cluster.members
        monkeypatch.setattr(command, "_wait", lambda *_: None)
        second.daemon._provisioner.certificates._rotation.take = never
        await first.rotate_ca([member.key for member in cluster.members])
        await soon(lambda: second.daemon._provisioner.statements.accepted("ca"))
        assert "the CA rotation is in progress" in " ".join(explain(second.node.status()))


async def test_a_member_that_was_seen_to_finish_is_not_doubted_when_it_goes_down():
    connected = {"done", "slow"}
    node = Mock(configuration=Mock(ids={"own", *connected}), certificate_of=connected.__contains__)
    answers = {name: Mock(Report, progress=Mock()) for name in connected}

    async def of_all(names):
        return {name: answers[name] for name in names}

    plan = Mock(certificates=dict.fromkeys(node.configuration.ids))
    plan.is_finished = lambda name, progress: name == "done"
    plan.blockers.return_value = []
    plan.next_step.return_value = None
    reports = Mock(node=lambda: node, of_all=of_all)
    rotation = Rotation(AsyncMock(), Mock(node_id="own", reload=AsyncMock()), Mock(), reports)
    rotation.plan = lambda: plan
    await rotation.take(plan, Step.SWITCH)
    await rotation.follow_others(plan)

    connected.clear()
    await rotation.follow_others(plan)

    assert rotation.warning(Mock()) == RotationUnconfirmed(["slow"])
