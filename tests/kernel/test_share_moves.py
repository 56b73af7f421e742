"""A service that writes to NFS through a mapping, under the shipped units."""

import sys
import time

import pytest

from tests.kernel.nas_site import NAS, await_return, isolation, nas_site, with_each_fault
from tests.kernel.unit_machine import needs_guest
from tests.lab import faults, scribbler
from tests.lab.services import command, virtual_ip
from tests.waiting import at_leisure

pytestmark = [needs_guest, pytest.mark.realtime]

DATA = f"{NAS}/app"
APP = command("app", sys.executable, "-I", "-S", scribbler.__file__, DATA, shared_data=[DATA])
VOLUME = {"name": "nas", "kind": "systemd", "unit": "nas.service", "accept_local_data": []}
VOLUME_UNIT = f"""[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'mountpoint -q {NAS} || mount -t nfs -o vers=4.2 192.0.2.9:/nas {NAS}'
ExecStop=sh -c '! mountpoint -q {NAS} || umount {NAS}'
"""


class Scene:
    def __init__(self, site, server, *services):
        self.site = site
        self.files = server.files / "nas/app"
        self.files.mkdir()
        (self.files / "page").write_bytes(bytes(4096))
        site.configure(services=[*services, APP])
        site.cluster.form()
        self.said = site.leader().accept_data()

    def page(self):
        return (self.files / "page").read_text().strip()

    def serving(self, *, but=None):
        leader = self.site.serving(but=but)
        at_leisure(lambda: self.page() == leader.node_id, f"{leader} has written the page")
        return leader

    def scribble(self, machine):
        """Its service dirties the page, which the server does not have yet."""
        machine.host.run("touch", "/run/scribble")
        time.sleep(1)
        machine.host.run("rm", "/run/scribble")
        time.sleep(0.5)

    def found(self):
        """Return what the last start of the service has found in the page."""
        return (self.files / "found").read_text()


@with_each_fault
def test_an_old_leader_never_writes(workdir, faults_by_name):
    with nas_site(workdir) as (site, server):
        scene = Scene(site, server, virtual_ip())
        assert "vers=4.2,hard,nosharecache 0 0" in scene.said
        old = scene.serving()
        for name, fault in faults_by_name.items():
            assert old.has_gate()
            scene.scribble(old)
            began = time.monotonic()
            with fault(old):
                new = scene.serving(but=old)
                print(f"{name}: {new} serves after {time.monotonic() - began:.1f} s")
            await_return(old)

            assert scene.page() == new.node_id, name
            # Otherwise the write is there only if the guard's sync has beaten the gate.
            assert scene.found() == "scribble" or name != "switchover"
            at_leisure(lambda: not old.status().get("faults"), "it has no fault")  # noqa: B023
            old = new


def test_a_cut_without_a_successor_loses_nothing(workdir):
    with nas_site(workdir, count=2) as (site, server):
        scene = Scene(site, server)
        leader = scene.serving()
        [other] = site.others(leader)
        leader.call("drain", id=other.node_id, forward=True)
        scene.scribble(leader)
        with isolation(leader):
            time.sleep(15)
            assert scene.page() == leader.node_id
        at_leisure(lambda: scene.found() == "scribble", "the next start has found the write")

        # Stopping nefia in a cut leaves no gate, and nothing that could arrive later.
        scene.serving()
        scene.scribble(leader)
        with isolation(leader):
            time.sleep(5)
            leader.run("systemctl", "stop", "nefia", "nefia-guard")
            assert not leader.has_gate()
        await_return(leader)
        assert scene.page() == leader.node_id


def test_one_node_has_a_gate_and_a_unit_unmounts_its_share(workdir):
    with nas_site(workdir, count=1) as (site, server):
        [machine] = site.machines
        (machine.root / "etc/systemd/system/nas.service").write_text(VOLUME_UNIT)
        scene = Scene(site, server, VOLUME)
        scene.serving()
        assert machine.has_gate()

        scene.scribble(machine)
        machine.ok("service", "stop", "app")
        assert scene.page().startswith("scribble")
        assert not machine.has_gate()

        machine.ok("service", "start", "app")
        scene.serving()
        scene.scribble(machine)
        with faults.kill(machine):
            time.sleep(5)
        at_leisure(lambda: scene.page() == machine.node_id and machine.runs_services(), "it runs")
        assert scene.found() == "scribble"

        scene.scribble(machine)
        machine.run("systemctl", "stop", "nefia")
        assert scene.page().startswith("scribble")
        assert not machine.has_gate()
        assert not machine.succeeds(f"mountpoint -q {NAS}")
        assert "unit_not_stopped" not in machine.log_text.rpartition("event=stopping")[2]
