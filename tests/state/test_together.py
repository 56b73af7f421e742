"""Several steps are taken as one: a refusal of any leaves the state as it was."""

from hashlib import sha256
from random import Random

import pytest

from nefia.state import commands
from nefia.state.commands import AddGrant, AssignDevice, Change, ChangePerson, ChangeTogether
from nefia.state.machine import Machine
from nefia.state.records import AnswerOutcome, Denial, Grant, GrantKind, Identity, Refusal
from nefia.state.tunnels import grants, peers, people, together
from tests.state.peers import key

pytestmark = pytest.mark.slow

NAMES = ("ann", "ben", "eve", "ivy", "tom", "zoe")
EVENT = commands.RecordEvent("tunnel", "n1", 1, "something", "", 0)


def apply(machine, command, request_id=""):
    [outcome] = machine.apply(machine.applied_index + 1, [Change(1_000, request_id, command)])
    return outcome


def copy_of(machine):
    return Machine.from_records(machine.snapshot_records())


def with_devices():
    machine = Machine()
    for number, name in enumerate(NAMES[:4], 2):
        apply(machine, commands.AddTunnelPeerV4("wg0", name, key(name), (f"10.0.0.{number}/32",)))
    return machine


def any_step(random):
    name = random.choice(NAMES)
    who = Identity.local(random.choice(NAMES))
    secret = sha256(random.randbytes(8)).hexdigest()
    invitation = Grant(secret, GrantKind.INVITATION, "wg0", name, invitee=who)
    return random.choice(
        (
            ChangePerson(who, who.subject, "staff"),
            ChangePerson(who, who.subject, device_limit=random.randrange(3)),
            ChangePerson(who, who.subject, is_suspended=random.random() < 0.3),
            AssignDevice("wg0", key(name), who, copies_nothing=True),
            AssignDevice("wg0", key(name), who, placeholder_key=key(secret[:20])),
            AddGrant(invitation, 60_000),
        )
    )


@pytest.mark.landing(first=13)
@pytest.mark.parametrize("seed", range(40))
def test_random_steps_have_the_effect_of_all_or_of_none(monkeypatch, seed):
    """The limits are low, so that steps also fail for the size of the whole state."""
    for module in (people, together):
        monkeypatch.setattr(module, "MAX_PEOPLE", 4)
    for module in (peers, together):
        monkeypatch.setattr(module, "MAX_KEYS", 6)
    monkeypatch.setattr(grants, "MAX_INVITATIONS", 3)
    machine, random = with_devices(), Random(seed)
    for _ in range(30):
        steps = tuple(any_step(random) for _ in range(random.randrange(1, 4)))
        one_by_one = copy_of(machine)
        outcomes = [apply(one_by_one, each) for each in steps]
        before = machine.tunnels.digest(), machine.history_after(0)

        outcome = apply(machine, ChangeTogether("asked", steps, (EVENT,), b"1"))

        if isinstance(outcome, Refusal | Denial):
            assert (machine.tunnels.digest(), machine.history_after(0)) == before
        else:
            assert not [each for each in outcomes if isinstance(each, Refusal | Denial)]
            assert machine.tunnels.digest() == one_by_one.tunnels.digest()
            assert len(machine.history_after(0)) == len(before[1]) + 1


def test_the_first_answer_survives_a_snapshot():
    machine = with_devices()
    step = ChangePerson(Identity.local("ann"), "ann", "staff")
    apply(machine, ChangeTogether("asked", (step,), (EVENT,), b"first"), "once")
    restarted = copy_of(machine)

    repeated = apply(restarted, ChangeTogether("asked", (), (EVENT,), b"second"), "once")

    assert repeated == AnswerOutcome(b"first")
    assert len(restarted.history_after(0)) == 1
    assert apply(restarted, ChangeTogether("other"), "once").code == "conflict"
