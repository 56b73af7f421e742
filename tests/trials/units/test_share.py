"""Under the shipped units, the daemon sees a share go and return in the machine's own mounts."""

from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import PUSH, YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.trials.units.steps import codes, configure
from tests.waiting import at_leisure

SHOP = (
    "{name: shop, kind: command, user: www-data, shared_data: [/var/nas], "
    "run: [sh, -c, 'while :; do echo >/var/nas/written; sleep 0.1; done']}"
)
MOUNT = "mount -t tmpfs -o mode=700,uid=33 share /var/nas"


def test_a_command_follows_its_share(disks, image, timeouts):
    with Site(disks, nspawn(image), count=1) as site:
        [machine] = site.machines
        machine.write(YAML, own_config(machine, timeouts))
        form_cluster(machine)
        machine.type(f"mkdir /var/nas && {MOUNT}")
        configure(site, SHOP).type(f"nefia data accept && {PUSH}")
        machine.type("cp -a /var/nas/.nefia-* /root")
        mount_again = f"{MOUNT} && cp -a /root/.nefia-* /var/nas"

        def writes():
            return machine.succeeds("test -e /var/nas/written")

        machine.type(f"umount --lazy /var/nas && {mount_again}")
        at_leisure(writes, "it writes to the new mount")

        machine.type("umount --lazy /var/nas")
        at_leisure(lambda: "data_missing" in codes(machine, "faults"), "status has the fault")
        assert machine.status()["services"][0]["state"] == "waiting"
        machine.type(mount_again)
        at_leisure(writes, "it writes again")


def test_a_declared_directory_is_writable_with_no_further_step(disks, image, timeouts):
    places = ("/mnt/nas/shop", "/home/shop/data", "/root/shop")
    script = f"for each in {' '.join(places)} /home; do touch $each/written; done; sleep infinity"
    shop = (
        f"{{name: shop, kind: command, run: [sh, -c, '{script}'], "
        f"shared_data: [{', '.join(places)}]}}"
    )
    with Site(disks, nspawn(image), count=1) as site:
        [machine] = site.machines
        machine.write(YAML, own_config(machine, timeouts))
        form_cluster(machine)
        machine.type(f"mkdir -p {' '.join(places)}")
        configure(site, shop).type(f"nefia data accept && {PUSH}")

        at_leisure(lambda: machine.succeeds("pidof sleep"), "it has tried each place")
        for each in places:
            machine.type(f"test -e {each}/written")
        machine.type("test ! -e /home/written")
