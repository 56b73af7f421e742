"""Debian's HAProxy with its file in `files:`, and the rollback of pushes."""

from __future__ import annotations

import re
import time

from pyrage.x25519 import Identity

from tests.lab.machines.nspawn import LOOK_SECONDS, Machine
from tests.lab.tunnels import new_pair
from tests.trials.hub import PATIENT_CONFIG, VIRTUAL_IP, Hub, form, join
from tests.trials.scenarios.push import edit, files, versions
from tests.waiting import until

HAPROXY, TUNNEL = "etc/haproxy/haproxy.cfg", "etc/wireguard/wg0.conf"
SERVICE = f"""\
  - name: haproxy
    kind: systemd
    unit: haproxy
    files: [/{HAPROXY}]
    validate: [haproxy, -c, -f, /{HAPROXY}]
"""
SITE = """
frontend site
    bind :80
    http-request return status 200 content-type text/plain string {}
"""


def add_with_haproxy(hub: Hub, name: str, address: str = "") -> Machine:
    """Boot a machine on which HAProxy runs with Debian's own file."""
    machine = hub.add(name, address)
    hub.type(machine, "apt-get install --yes --no-install-recommends haproxy", shows=False)
    return machine


def form_with_site(hub: Hub, page: str, more: str = "") -> list[Machine]:
    """Only the first machine's HAProxy has the site. `more` continues nefia.yaml."""
    first, *_ = [add_with_haproxy(hub, f"node-{n}") for n in (1, 2, 3)]
    edit(hub, first, "", SITE.format(page), HAPROXY)
    machines = form(hub, config=PATIENT_CONFIG + SERVICE + more)
    await_page(hub, page)
    return machines


def served(hub: Hub) -> str:
    time.sleep(LOOK_SECONDS)
    get = ("curl", "--silent", "--noproxy", "*", "--max-time", "2", f"http://{VIRTUAL_IP}/")
    return hub.remote.run(*get, check=False)


def await_page(hub: Hub, page: str) -> None:
    until(lambda: served(hub) == page, f"the site says {page}")
    hub.say(f"{hub.leader().name} serves {page}")


def contents(hub: Hub, path: str) -> set[bytes]:
    return {(each.root / path).read_bytes() for each in hub.machines}


def haproxy(hub: Hub) -> None:
    """One push changes the site, for a switchover, a replacement node and a restore too."""
    first, second, third = form_with_site(hub, "page-one")
    hub.lead_with(first)
    master = first.main_pid("haproxy")
    edit(hub, second, "page-one", "page-two", HAPROXY)
    hub.type(second, f"chgrp haproxy /{HAPROXY} && chmod 640 /{HAPROXY}")
    assert "in force" in hub.type(second, "nefia config push --yes")
    await_page(hub, "page-two")
    assert first.main_pid("haproxy") == master, "it was restarted instead of reloaded"
    hub.lead_with(third)
    require_site(hub, third)

    refuse_invalid_file(hub, second)

    hub.switch_off(second)
    hub.type(third, f"nefia cluster remove-peer --id {second.name} --revoke")
    replacement = add_with_haproxy(hub, "node-4")
    join(hub, first, replacement)
    hub.lead_with(replacement)
    require_site(hub, replacement)

    require_site(hub, destroy_and_restore(hub, first))


def require_site(hub: Hub, leader: Machine) -> None:
    await_page(hub, "page-two")
    assert hub.leader() is leader
    assert hub.type(leader, f"stat --format='%U %G %a' /{HAPROXY}") == "root haproxy 640\n"


def refuse_invalid_file(hub: Hub, pusher: Machine) -> None:
    edit(hub, pusher, "bind :80", "bidn :80", HAPROXY)

    def state() -> object:
        own = [(each.root / HAPROXY).read_bytes() for each in hub.machines]
        return own, files(hub), versions(hub), served(hub), hub.leader().main_pid("haproxy")

    before = state()
    assert "bidn" in hub.type(pusher, "nefia config push --yes", fails=True)
    assert state() == before
    edit(hub, pusher, "bidn :80", "bind :80", HAPROXY)


def destroy_and_restore(hub: Hub, source: Machine) -> Machine:
    """Back up `source`, lose all machines, and return the new one that has restored it."""
    identity = Identity.generate()
    hub.type(source, f"nefia backup /root/nefia.age --recipient {identity.to_public()}")
    sealed = (source.root / "root/nefia.age").read_bytes()
    for machine in [*hub.machines]:
        hub.switch_off(machine)
    assert not served(hub)
    new = add_with_haproxy(hub, source.name, "10.99.0.21")
    (new.root / "nefia.age").write_bytes(sealed)
    (new.root / "backup.key").write_text(f"{identity}\n")
    hub.type(new, f"nefia restore nefia.age --identity backup.key --addr {new.address}:9700 --yes")
    hub.type(new, "systemctl enable --now nefia")
    return new


def rollback(hub: Hub) -> None:
    """A wrong key and a wrong site are pushed, and undone while a node that has both is off."""
    first, second, third = form_with_site(hub, "page-one")
    edit(hub, first, "page-one", "page-good", HAPROXY)
    hub.type(first, "nefia config push --yes")
    good = contents(hub, TUNNEL), contents(hub, HAPROXY)

    key = re.search(r"PrivateKey = (\S+)", (first.root / TUNNEL).read_text())[1]
    edit(hub, first, key, new_pair().private, TUNNEL)
    hub.type(first, "nefia config push --yes")
    edit(hub, first, "page-good", "page-bad", HAPROXY)
    hub.type(first, "nefia config push --yes")
    until(lambda: versions(hub) == {3}, "all nodes have both mistakes")
    await_page(hub, "page-bad")
    assert not hub.answers()
    assert not any(key.encode() in each for each in contents(hub, TUNNEL))

    hub.switch_off(third)
    assert "root" in hub.type(second, "nefia config history")
    assert key not in hub.type(second, "nefia config diff 1 3")
    assert "Version 4 is in force" in hub.type(second, "nefia config rollback 1 --yes")
    await_page(hub, "page-good")
    until(hub.answers, "the tunnel is back")

    hub.switch_on(third)
    until(lambda: versions(hub) == {4}, "the absent node has caught up")
    assert (contents(hub, TUNNEL), contents(hub, HAPROXY)) == good
    hub.lead_with(third)
    await_page(hub, "page-good")
    assert "Nothing to push" in hub.type(third, "nefia config push --yes")


SCENARIOS = (haproxy, rollback)
