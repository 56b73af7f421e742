"""Debian's HAProxy with its file in `files:`, and the rollback of pushes."""

from pyrage.x25519 import Identity

from tests.lab import faults
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import TUNNEL, ManualHub
from tests.lab.procedures import PUSH, edit, join, lead_with
from tests.lab.site import Site
from tests.lab.tunnels import new_pair
from tests.trials.scenarios.haproxy import (
    HAPROXY,
    add_with_haproxy,
    await_page,
    form_with_haproxy,
    served,
)
from tests.trials.scenarios.steps import files, tunnel_key, versions
from tests.waiting import at_leisure


def contents(site: Site, path: str) -> set[bytes]:
    return {(each.root / path).read_bytes() for each in site.powered}


def test_a_pushed_file_reaches_every_later_leader(site: Site, hub: ManualHub):
    """One push changes the page, for a switchover, a replacement node and a restore too."""
    first, second, third = form_with_haproxy(hub, "page-one")
    lead_with(site, first)
    master = first.main_pid("haproxy")
    edit(second, "page-one", "page-two", HAPROXY)
    second.type(f"chgrp haproxy /{HAPROXY} && chmod 640 /{HAPROXY}")
    assert "in force" in second.type(PUSH)
    await_page(hub, "page-two")
    assert first.main_pid("haproxy") == master, "it was restarted instead of reloaded"
    lead_with(site, third)
    require_new_page(hub, third)

    refuse_invalid_file(hub, second)

    second.switch_off()
    third.type(f"nefia cluster remove-peer --id {second} --revoke")
    replacement = add_with_haproxy(site)
    join(first, replacement)
    lead_with(site, replacement)
    require_new_page(hub, replacement)

    require_new_page(hub, destroy_and_restore(hub, first))


def require_new_page(hub: ManualHub, leader: NspawnMachine) -> None:
    await_page(hub, "page-two")
    assert hub.site.leader() is leader
    assert leader.type(f"stat --format='%U %G %a' /{HAPROXY}") == "root haproxy 640\n"


def refuse_invalid_file(hub: ManualHub, pusher: NspawnMachine) -> None:
    site = hub.site
    edit(pusher, "bind :80", "bidn :80", HAPROXY)

    def state() -> object:
        own = [(each.root / HAPROXY).read_bytes() for each in site.powered]
        return own, files(site), versions(site), served(hub), site.leader().main_pid("haproxy")

    before = state()
    assert "bidn" in pusher.type(PUSH, fails=True)
    assert state() == before
    edit(pusher, "bidn :80", "bind :80", HAPROXY)


def destroy_and_restore(hub: ManualHub, source: NspawnMachine) -> NspawnMachine:
    """Back up `source`, lose all machines, and return the new one that has restored it."""
    identity = Identity.generate()
    source.type(f"nefia backup /root/nefia.age --recipient {identity.to_public()}")
    sealed = (source.root / "root/nefia.age").read_bytes()
    for machine in hub.site.powered:
        machine.switch_off()
    assert not served(hub)
    new = add_with_haproxy(hub.site, source.node_id)
    (new.root / "nefia.age").write_bytes(sealed)
    new.write("backup.key", f"{identity}\n")
    digest = "--sha256 $(sha256sum <nefia.age | cut -c-64)"
    new.type(f"nefia restore nefia.age --identity backup.key {digest} --addr {new.ip}:9700 --yes")
    new.type("systemctl enable --now nefia")
    return new


def test_a_rollback_undoes_two_mistakes(site: Site, hub: ManualHub):
    """A wrong key and a wrong page are pushed, and undone while a node that has both is off."""
    first, second, third = form_with_haproxy(hub, "page-one")
    edit(first, "page-one", "page-good", HAPROXY)
    first.type(PUSH)
    good = contents(site, TUNNEL), contents(site, HAPROXY)

    key = tunnel_key(first)
    with hub.client.away(because="the hub gets a key that its client does not know"):
        edit(first, key, new_pair().private, TUNNEL)
        first.type(PUSH)
        edit(first, "page-good", "page-bad", HAPROXY)
        first.type(PUSH)
        at_leisure(lambda: versions(site) == {3}, "all nodes have both mistakes")
        await_page(hub, "page-bad")
        assert not hub.answers()
    assert not any(key.encode() in each for each in contents(site, TUNNEL))

    with faults.power_loss(third):
        assert "root" in second.type("nefia config history")
        assert key not in second.type("nefia config diff 1 3")
        assert "Version 4 is in force" in second.type("nefia config rollback 1 --yes")
        await_page(hub, "page-good")
        at_leisure(hub.answers, "the tunnel is back")
    at_leisure(lambda: versions(site) == {4}, "the absent node has caught up")
    assert (contents(site, TUNNEL), contents(site, HAPROXY)) == good
    lead_with(site, third)
    await_page(hub, "page-good")
    assert "Nothing to push" in third.type(PUSH)
