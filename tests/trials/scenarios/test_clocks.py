"""The hub comes back by itself from wrong clocks and from 400 days off, under the shipped units.

Containers share the host's clock, so libfaketime changes the date of each daemon alone.
"""

import shutil
import time

import pytest

from nefia.provisioning.certificates import STEADY_TICKS, TICK_SECONDS
from nefia.tls.keystore import CERT
from tests import faked_time
from tests.lab.daemon import PATIENT
from tests.lab.manual_hub import ManualHub
from tests.lab.observer import Check
from tests.lab.procedures import status_of
from tests.lab.site import Site
from tests.waiting import at_leisure

pytestmark = pytest.mark.skipif(not faked_time.LIBRARY, reason="needs libfaketime")

LIBRARY = "usr/lib/libfaketime.so"
OFFSET = "etc/faketime-offset"
ACTED_SECONDS = 2 * STEADY_TICKS * TICK_SECONDS
"""By then a daemon has acted on a wrong date, if it ever does."""


def form_with_own_clocks(hub):
    variables = faked_time.environment(f"/{LIBRARY}", f"/{OFFSET}")
    settings = "".join(f"Environment={name}={value}\n" for name, value in variables.items())
    for _ in range(3):
        machine = hub.site.add_machine()
        shutil.copy(faked_time.LIBRARY, machine.root / LIBRARY)
        faked_time.set_offset(machine.root / OFFSET, 0)
        machine.write("etc/systemd/system/nefia.service.d/faketime.conf", f"[Service]\n{settings}")
        machine.run("systemctl", "daemon-reload")
    hub.site.observer.waive(Check.WRONG_DOWNTIME, because="the history has the wrong dates")
    return hub.form(PATIENT)


def set_clocks(machines, days):
    print(f"the clocks of {machines} are off by {days} days")
    for machine in machines:
        faked_time.set_offset(machine.root / OFFSET, days)


def restart(machines, *, days):
    for machine in machines:
        machine.type("systemctl stop nefia")
    set_clocks(machines, days)
    for machine in machines:
        machine.type("systemctl start nefia")


def certificates(machines):
    return [(each.root / "etc/nefia" / CERT).read_bytes() for each in machines]


def serves(hub, machines):
    """Wait for a healthy cluster, although status may warn about the date."""
    at_leisure(lambda: all(status_of(m).get("healthy") for m in machines), "all are connected")
    hub.client.await_service()


def test_the_hub_comes_back_from_wrong_clocks(site: Site, hub: ManualHub):
    """Clocks leap in both directions: for two seconds or for long, on all nodes or on one."""
    machines = form_with_own_clocks(hub)
    before = certificates(machines)
    for days in (200, -200):
        set_clocks(machines, days)
        time.sleep(2)
        set_clocks(machines, 0)
    time.sleep(ACTED_SECONDS)
    assert certificates(machines) == before

    set_clocks(machines, 200)
    at_leisure(lambda: not {*certificates(machines)} & {*before}, "all renew into the future")
    restart(machines, days=0)
    site.healthy()
    assert certificates(machines) == before

    restart(machines, days=-200)
    serves(hub, machines)
    restart(machines, days=0)
    for machine, days in zip(machines, (400, -400), strict=False):
        restart([machine], days=days)
        serves(hub, machines)
        at_leisure(
            lambda m=machine: "clock is 400 days" in m.type("nefia cluster why"),
            "it has compared its date with the others'",
        )
        set_clocks([machine], 0)
        site.healthy()
    assert certificates(machines) == before


def test_the_hub_comes_back_after_400_days_off(site: Site, hub: ManualHub):
    """All certificates expire while the hub is off. The node that was revoked before stays out."""
    *members, revoked = machines = form_with_own_clocks(hub)
    revoked.type("systemctl stop nefia")
    site.leader().type(f"nefia cluster remove-peer --id {revoked} --revoke")
    before = certificates([revoked])
    restart(machines, days=400)
    assert "recover" not in members[1].type("nefia cluster why")
    serves(hub, members)
    at_leisure(
        lambda: not any("certif" in status_of(m).get("warning", "") for m in members),
        "the members have renewed their certificates",
    )
    at_leisure(lambda: "was revoked" in status_of(revoked).get("warning", ""), "it is refused")
    assert "invite it again" in revoked.type("nefia cluster why")
    assert not status_of(revoked)["leader_id"]
    assert certificates([revoked]) == before
