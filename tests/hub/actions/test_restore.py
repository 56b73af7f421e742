"""A restore gives nobody back what was taken away since its snapshot."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest
import trio
from attrs import evolve

from nefia.base.errors import Conflict, InvalidArgument, NotFound
from nefia.cli.snapshot_rights import differences
from nefia.hub.actions.restore import RestoreActions
from nefia.state.restore import encode_step, steps
from nefia.state.tunnels.rights import decode_rights
from tests.hub.actions.office import PRINTER, Office, new_key
from tests.hub.actions.restoring import (
    GROUPS,
    TARGETS,
    access,
    begin_restore,
    restore,
    save,
)
from tests.state.peers import key as key_of
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


async def change_something(office: Office, random: Random) -> None:
    name, group = random.choice(("ann", "bob", "printer")), random.choice(GROUPS)
    rule = {"group": group, "to": [random.choice(TARGETS)]}
    setting = random.choice(({"group": group}, {"expires": random.choice(("1s", "1h", "9h"))}))
    weights, commands, params = zip(
        (4, "add", {"name": name, "public_key": new_key()} | setting),
        (8, "set", {"name": name} | setting),
        (2, "set", {"name": name, "unset": [random.choice(("group", "expires"))]}),
        (2, random.choice(("disable", "enable", "enable", "remove")), {"name": name}),
        (0.5, "rotate", {"name": name, "public_key": new_key()}),
        (5, "access_allow", rule | {"default": random.choice(("any", "none", "group:guests"))}),
        (3, "access_revoke", {"group": group}),
        (0.5, "access_off", {}),
        strict=True,
    )
    [number] = random.choices(range(len(weights)), weights)
    with suppress(Conflict, InvalidArgument, NotFound):
        await office.tunnel(commands[number], **params[number])


async def import_printer(office: Office, **settings: str) -> None:
    printer = {"name": "printer", "public_key": PRINTER, "allowed_ips": ["10.77.0.2/32"]}
    await office.tunnel("import", peers=[printer | {"preshared_key": key_of("preshared")}])
    await office.tunnel("set", name="printer", **settings)


@pytest.mark.parametrize("seed", mostly_for_release(range(12), landing=4))
async def test_a_restore_widens_nobodys_access(office: Office, seed: int, monkeypatch) -> None:
    monkeypatch.setattr("nefia.hub.actions.restore.PAGE_BYTES", 300)
    random, history = Random(seed), [(save(office), access(office))]
    await import_printer(office, owner="it")
    for _ in range(5):
        for _ in range(12):
            await change_something(office, random)
            history.append((save(office), access(office)))
        before, had_rules = access(office), bool(office.tunnels.access.table.records)
        # The cluster knows no rights of these, and the preview names them.
        unknown = {it.public_key for it in office.tunnels.table.records.values() if it.is_undone}
        saved, then = random.choice(history)
        await restore(office, saved)
        after, now = access(office), save(office)[0][1].time_ms
        for key in after.keys() - unknown:
            assert key in before
            assert after[key][0] <= before[key][0]
            assert after[key][1] <= before[key][1]
        for key in (before.keys() & then.keys()) - unknown:
            if had_rules and (end := min(before[key][1], then[key][1])) > now:
                assert after[key] == (before[key][0], end), "nobody who is entitled loses anything"


@pytest.mark.parametrize("is_readable", [True, False])
async def test_a_peer_of_the_file_keeps_its_group_and_expiry(office: Office, is_readable) -> None:
    saved, file = save(office), office.files["wg0"]
    await import_printer(office, group="guests", expires="1h")
    await office.tunnel("access_default", default="any")
    before = access(office)
    office.files["wg0"] = file if is_readable else None
    await restore(office, saved)
    office.files["wg0"] = file
    assert access(office) == before


async def test_one_whose_address_returns_to_another_stays_out(office: Office) -> None:
    file, office.files["wg0"] = office.files["wg0"], evolve(office.files["wg0"], peers=())
    await office.tunnel("add", name="ann", public_key=new_key(), allowed_ips=["10.77.0.2/32"])
    saved = save(office)
    await office.tunnel("set", name="ann", allowed_ips=["10.77.0.9/32"])
    office.files["wg0"] = file
    await import_printer(office, group="guests")
    await restore(office, saved)
    assert PRINTER not in access(office)


async def test_no_sign_in_undoes_what_an_administrator_has_set_since(office: Office) -> None:
    await (await office.sign_in("eve")).add_device("laptop")
    saved, [device] = save(office), office.tunnels.table.records.values()
    await office.tunnel("set", name=device.name, group="guests", expires="1h")
    before = await office.peer(device.name)
    await restore(office, saved)
    await office.sign_in("eve")
    assert await office.peer(device.name) == before


async def test_a_change_during_a_restore_is_not_undone(three: Office) -> None:
    await three.tunnel("add", name="ann", public_key=new_key(), group="office")
    saved = save(three)
    finish = await begin_restore(three, saved)
    await three.tunnel("set", name="ann", group="guests")
    await three.fail_over()
    with pytest.raises(Conflict, match="would undo a change"):
        await finish()
    finish = await begin_restore(three, saved)
    await finish()
    await finish()  # Its answer may have been lost.
    assert (await three.peer("ann"))["group"] == "guests"


async def test_no_change_comes_between_the_check_and_the_last_step(office, monkeypatch) -> None:
    await office.tunnel("add", name="ann", public_key=new_key(), group="office")
    finish, read = await begin_restore(office, save(office)), RestoreActions._present_rights

    async def slowly(self):
        found = await read(self)
        await trio.sleep(2)
        return found

    monkeypatch.setattr(RestoreActions, "_present_rights", slowly)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(finish)
        await trio.sleep(1)
        await office.tunnel("set", name="ann", group="guests")
    assert (await office.peer("ann"))["group"] == "guests"


@pytest.mark.parametrize("is_merged", [True, False])
async def test_a_key_that_was_enabled_since_stays_so(office: Office, is_merged: bool) -> None:
    """The command of 0.3.0 merges nothing. The printer is only in the file, so it has no record."""
    await office.tunnel("add", name="ann", public_key=(key := new_key()))
    for name in ("ann", "printer"):
        await office.tunnel("disable", name=name)
    saved, records = save(office), [record for _, record in office.tunnels.records()]
    for name in ("ann", "printer"):
        await office.tunnel("enable", name=name)
    present = decode_rights((await office.ask("snapshot_rights"))["records"])
    assert [*differences(records, present, 0)] == [
        f"The key {PRINTER} of a tunnel's file is disabled in the snapshot, and the restore "
        "disables it with or without --old-rights.",
        "ann of wg0 is enabled now, and disabled in the snapshot.",
    ]
    for step in steps("r", saved, 1, present if is_merged else ()):
        await office.ask("snapshot_restore", step=encode_step(step))
    await trio.sleep(3)
    assert (key in access(office), PRINTER in access(office)) == (is_merged, False)


async def test_a_key_that_is_disabled_during_a_restore_stays_so(office: Office) -> None:
    await office.tunnel("add", name="ann", public_key=(key := new_key()))
    await office.tunnel("disable", name="ann")
    saved = save(office)
    await office.tunnel("enable", name="ann")
    finish = await begin_restore(office, saved)
    await office.tunnel("disable", name="ann")
    await finish()
    assert key not in access(office)
