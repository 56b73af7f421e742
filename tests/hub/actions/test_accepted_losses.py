"""The leader refuses each loss of the hub until the request accepts it, whatever its door."""

import pytest

from nefia.base.errors import Conflict, LossNotAccepted
from nefia.state.records import Identity
from nefia.state.restore import encode_step, steps
from tests.hub.actions.authenticator import Authenticator
from tests.hub.actions.dns_stubs import OLD
from tests.hub.actions.dns_stubs import without_dnsmasq as without_dnsmasq
from tests.hub.actions.office import ISSUER, new_key, restrict

pytestmark = pytest.mark.slow

WG0 = {"service": "wg0"}
MOVE = {"issuer": ISSUER, "subject": "bob", "new_issuer": ISSUER, "new_subject": "robert"}
FOR_GUESTS = {"group": "guests", "to": ["hub"], "default": "any"}


async def nothing(office):
    pass


async def with_staff(office):
    await office.tunnel("add", name="desk", public_key=new_key(), group="staff")


async def with_dns(office):
    await office.tunnel("dns_on", upstreams=[OLD])


async def with_dns_in_a_file(office):
    await with_dns(office)
    await with_staff(office)


async def with_a_servers_name(office):
    await with_dns(office)
    await office.tunnel("dns_name", name="payroll", addresses=["10.1.0.20"])


async def with_a_guest(office):
    await office.ask("person_add", name="Gina")


async def with_an_invited_guest(office):
    await with_a_guest(office)
    await office.invite("laptop", person="Gina")


async def with_a_passkey(office):
    await Authenticator(office).sign_in((await office.link("ada", passkey=True)).secret)


async def with_bob(office):
    await (await office.sign_in("bob")).add_device("phone")


async def with_bob_twice(office):
    await with_bob(office)
    await (await office.sign_in("robert")).add_device("tablet")


LOSSES = [
    ("groups_cut_off", with_staff, "tunnel_access_allow", WG0 | FOR_GUESTS),
    ("groups_cut_off", with_staff, "tunnel_access_default", WG0 | {"default": "any"}),
    ("groups_cut_off", with_staff, "tunnel_access_apply", WG0 | {"policy": {"default": "any"}}),
    ("access_rules", restrict, "tunnel_access_off", WG0),
    (
        "access_rules",
        restrict,
        "tunnel_access_apply",
        WG0 | {"policy": {"default": "unrestricted"}, "overwrite": True},
    ),
    ("devices_dns", with_dns_in_a_file, "tunnel_dns_off", WG0),
    ("server_names", with_a_servers_name, "tunnel_dns_off", WG0),
    ("hub_key", nothing, "tunnel_prepare_key", WG0),
    ("invitations", with_an_invited_guest, "person_delete", {"who": "Gina"}),
    ("passkeys", with_a_passkey, "person_delete", {"who": "ada"}),
    ("separate_person", with_bob_twice, "person_move", MOVE),
]


def records_of(office):
    machine = office.cluster.up[office.cluster.leader].machine
    return [record for kind, record in machine.snapshot_records() if kind != "counters"]


async def refusal_of(office, action, **params):
    before = records_of(office)
    with pytest.raises(LossNotAccepted) as raised:
        await office.ask(action, **params)
    assert raised.value.changed is False
    assert records_of(office) == before
    return {each["code"]: each["message"] for each in raised.value.details["losses"]}


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(("code", "prepare", "action", "params"), LOSSES)
async def test_a_loss_must_be_accepted(office, code, prepare, action, params):
    await prepare(office)
    named = await refusal_of(office, action, **params, accept=["another_loss"])
    assert code in named
    await office.ask(action, **params, accept=list(named))


@pytest.mark.parametrize(
    ("prepare", "action", "params"),
    [
        (with_staff, "tunnel_access_allow", WG0 | FOR_GUESTS | {"group": "staff"}),
        (with_staff, "tunnel_access_allow", WG0 | FOR_GUESTS | {"dry_run": True}),
        (with_staff, "tunnel_access_off", WG0),
        (restrict, "tunnel_access_off", WG0 | {"dry_run": True}),
        (nothing, "tunnel_dns_off", WG0),
        (nothing, "tunnel_prepare_key", WG0 | {"dry_run": True}),
        (with_a_guest, "person_delete", {"who": "Gina"}),
        (with_bob, "person_move", MOVE),
        (with_bob_twice, "person_move", MOVE | {"dry_run": True}),
    ],
)
async def test_without_a_loss_nothing_is_refused(office, prepare, action, params):
    await prepare(office)
    await office.ask(action, **params, accept=[])


async def test_the_refusal_names_only_the_groups_that_are_cut_off(office):
    await with_staff(office)
    await office.tunnel("add", name="visitor", public_key=new_key(), group="guests")
    named = await refusal_of(office, "tunnel_access_allow", **WG0, **FOR_GUESTS, accept=[])
    assert named["groups_cut_off"].endswith(": staff")


async def test_only_the_first_rule_is_held_up(office):
    await restrict(office)
    await with_staff(office)
    await office.tunnel("access_allow", **FOR_GUESTS, accept=[])


async def test_somebody_who_has_moved_away_but_has_a_device_is_a_separate_person(office):
    await with_bob(office)
    await office.ask("person_move", **MOVE, accept=[])
    await office.tunnel("add", name="desk", public_key=new_key())
    await office.assign_as_0_10("desk", Identity(ISSUER, "bob"))
    back = MOVE | {"subject": "robert", "new_subject": "bob"}
    assert "separate_person" in await refusal_of(office, "person_move", **back, accept=[])


async def test_a_person_can_move_back_without_a_loss(office):
    await with_bob(office)
    await office.ask("person_move", **MOVE, accept=[])
    await office.ask("person_move", **MOVE | {"subject": "robert", "new_subject": "bob"}, accept=[])


async def test_nobody_is_asked_about_a_deletion_that_is_refused_anyway(office):
    await with_an_invited_guest(office)
    await office.tunnel("add", name="phone", public_key=new_key(), person="Gina")
    with pytest.raises(Conflict):
        await office.ask("person_delete", who="Gina", accept=[])


async def test_a_refusal_does_not_use_up_the_request_id(office):
    await restrict(office)
    request = WG0 | {"request_id": "r"}
    await refusal_of(office, "tunnel_access_off", **request, accept=[])
    assert (await office.ask("tunnel_access_off", **request, accept=["access_rules"]))["changed"]
    assert not (await office.ask("tunnel_access_off", **request, accept=[]))["changed"]


async def test_a_restore_is_refused_at_its_first_step(office):
    machine = office.cluster.up[office.cluster.leader].machine
    first, *others = map(encode_step, steps("r", machine.snapshot_records(), 1))
    assert "present_state" in await refusal_of(office, "snapshot_restore", step=first, accept=[])
    with pytest.raises(Conflict):
        await office.ask("snapshot_restore", step=others[-1], accept=[])
