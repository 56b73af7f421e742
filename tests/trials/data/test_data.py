"""A service with `data` or `shared_data` starts only on what it has last written."""

import shlex
import time
from random import Random

from pyrage.x25519 import Identity

from tests.lab import faults
from tests.lab.hosts import needs
from tests.lab.procedures import PUSH, YAML, join
from tests.manual.pages import blocks
from tests.trials.data import shop
from tests.trials.data.shop import Customer, deploy, move, pasted, type_block
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

pytestmark = needs("rsync")

CHECK = "nefia cluster status --check"
WAIT_SECONDS = 4


def await_fault(site, code):
    """Wait until the leader's status has the fault, and return its message."""

    def find():
        found = (site.leader().ask("status") or {}).get("faults", ())
        return [each["message"] for each in found if each["code"] == code]

    return at_leisure(find, f"status has {code}", shop.MOVE_SECONDS)[0]


def await_check(site):
    for machine in site.powered:
        at_leisure(lambda it=machine: it.succeeds(CHECK), "status passes", shop.MOVE_SECONDS)


def test_data_on_one_machine_by_the_guide(site):
    holder, other = site.others(site.leader())
    customer = site.add(Customer(site, 8000, "order"))
    set_services(holder, shop.PINNED[1].text)
    assert "nefia data accept" in holder.type(PUSH, fails=True)
    deploy(holder, shop.PINNED)
    customer.await_service(by=holder)
    await_check(site)
    assert "shop has no standby" in other.type("nefia cluster status")
    assert "as before" in holder.type("nefia data accept")
    other.type("nefia data list")

    assert "no standby" in other.type("nefia drill --yes", fails=True)
    other.type(f"nefia cluster drain {holder}", fails=True)
    told = other.type("nefia cluster transfer-leader", fails=True)
    holder.type(pasted(told, "nefia cluster drain"))
    assert str(holder) in await_fault(site, "data_elsewhere")
    other.type("nefia cluster status; nefia service list")
    holder.type(f"nefia cluster resume {holder}")
    customer.await_service(by=holder)

    # Patching, and the restart that a rolling upgrade makes.
    await_check(site)
    _, after, before = (it.text for it in blocks("docs/operate/patching.md"))
    holder.type(before.replace("node-2", str(holder)).replace(" && systemctl reboot", ""))
    holder.reboot()
    holder.type(after.replace("node-2", str(holder)))
    customer.await_service(by=holder)
    holder.type("systemctl stop nefia nefia-guard && systemctl start nefia")
    await_check(site)
    customer.await_service(by=holder)

    told = other.type("nefia data accept", fails=True)
    assert "nefia service stop shop" in told
    move(holder, other)
    customer.await_service(by=other)
    await_check(site)
    assert "accepted the data in /var/lib/shop" in other.type("nefia cluster history")
    assert customer.losses == []


def test_a_service_changes_its_directory_by_the_guide(site):
    holder = site.leader()

    def declare(keys):
        service = f"{{name: shop, kind: command, run: [sleep, infinity], {keys}}}"
        set_services(holder, f"services:\n  - {service}\n")

    holder.type("mkdir /var/lib/old /var/lib/new && echo 1 > /var/lib/old/rows")
    declare("data: [/var/lib/old]")
    holder.type(f"nefia data accept && {PUSH}")
    await_check(site)

    declare("data: [/var/lib/new]")
    assert "has its data in /var/lib/old" in holder.type(f"{PUSH} --force", fails=True)
    holder.type("nefia service stop shop")
    assert "other contents" in holder.type("nefia data accept", fails=True)
    holder.type("cp -a /var/lib/old/. /var/lib/new")
    type_block(holder, shop.CHANGE)
    await_check(site)
    told = holder.type("nefia config rollback --yes --force", fails=True)
    assert "has its data in /var/lib/new" in told

    declare("accept_local_data: [/var/lib/old]")
    assert "has its data in /var/lib/new" in holder.type("nefia data accept", fails=True)
    holder.type("systemctl reload nefia")
    await_fault(site, "data_left")
    holder.type(f"nefia data accept --accept-loss && {PUSH}")
    await_check(site)


def test_the_printed_lines_work_with_any_path(site, pytestconfig):
    random = Random(pytestconfig.option.seed)
    leader = site.leader()
    names = ["".join(random.sample("ab '\";&()#é!`", 13)) + "z" for _ in range(2)]
    paths = [f"/var/lib/{names[0]}", f"/var/nas/{names[1]}"]
    leader.type(f"mkdir {shlex.join(paths)}")
    quoted = [path.replace("'", "''") for path in paths]
    service = f"name: odd, kind: command, run: [sleep, infinity], data: ['{quoted[0]}']"
    set_services(leader, f"services:\n  - {{{service}, shared_data: ['{quoted[1]}']}}\n")
    leader.type(pasted(leader.type(PUSH, fails=True), "nefia data accept"))
    leader.type(PUSH)
    at_leisure(lambda: leader.runs_services() and leader.status()["services"], "it runs")
    for path in paths:
        leader.type(f"rm -r {shlex.quote(path)} && mkdir {shlex.quote(path)}")
        leader.type("nefia service restart odd")
        leader.type(pasted(await_fault(site, "data_missing"), "nefia data accept --accept-loss"))
        at_leisure(leader.runs_services, "it runs again")


class Operator:
    """Each step disturbs the cluster, sees that nothing starts wrongly, and repairs it."""

    def __init__(self, site, random):
        self.site = site
        self.random = random
        self.first = self.holder = site.machines[0]
        deploy(self.first, shop.SHARED, shop.PINNED)
        self.orders = site.add(Customer(site, 8000, "order"))
        self.uploads = site.add(Customer(site, 8001, "upload"))
        self.settle()
        identity = Identity.generate()
        self.first.write("root/backup.key", f"{identity}\n")
        self.first.type(f"nefia backup /root/nefia.age --recipient {identity.to_public()}")

    def settle(self):
        self.orders.await_service(by=self.holder)
        self.uploads.await_service(by=self.holder)
        await_check(self.site)
        assert self.orders.losses == []
        assert self.uploads.losses == []

    def another(self):
        return self.random.choice(self.site.others(self.holder))

    def switchover(self):
        self.holder.type(f"nefia cluster drain {self.holder} --force")
        await_fault(self.site, "data_elsewhere")
        self.uploads.await_service(by=self.site.leader())
        self.holder.type(f"nefia cluster resume {self.holder}")

    def crash(self):
        with self.random.choice([faults.power_loss, faults.kill_with_guard])(self.holder):
            time.sleep(WAIT_SECONDS)

    def move(self):
        target = self.another()
        move(self.holder, target)
        self.holder = target

    def unmount(self):
        unmounted = self.another()
        [third] = [it for it in self.site.others(self.holder) if it is not unmounted]
        unmounted.type("umount /var/nas")
        with faults.power_loss(self.holder):
            self.uploads.await_service(by=third)
            assert "not the share" in unmounted.type("nefia data accept --accept-loss", fails=True)
        unmounted.type(shop.MOUNT)

    def replace(self):
        """The holder comes back empty, under its old name."""
        if self.holder is self.first:  # Only that one can invite.
            self.move()
            self.settle()
        self._empty(self.holder)
        self.holder.type("rm -r /var/lib/shop")
        type_block(self.holder, shop.PINNED[0])
        await_fault(self.site, "data_elsewhere")
        # For a moment, the leader still takes the holder for the one node that can serve.
        remove = f"nefia cluster remove-peer --id {self.holder}"
        at_leisure(lambda: self.site.leader().succeeds(remove), "the holder is removed")
        join(self.first, self.holder)
        self._await_refusal()
        self.orders.highest = 0
        type_block(self.holder, shop.ACCEPT_LOSS)

    def restore(self):
        """The backup names the first machine as the holder, whose copy may be old by now."""
        for machine in self.site.machines:
            self._empty(machine)
        digest = "--sha256 $(sha256sum </root/nefia.age | cut -c-64)"
        restore = f"nefia restore /root/nefia.age --identity /root/backup.key {digest} --yes"
        assert "nefia data accept --accept-loss" in self.first.type(restore)
        self._grow()

    def recover(self):
        others = self.site.others(self.first)
        for machine in others:
            self._empty(machine)
        lost = " ".join(f"--lost {each}" for each in others)
        self.first.type("systemctl stop nefia")
        told = self.first.type(f"nefia cluster recover {lost} --reason trial")
        assert "nefia data accept --accept-loss" in told
        self._grow()

    def _empty(self, machine):
        machine.type("systemctl stop nefia nefia-guard && rm -rf /var/lib/nefia /etc/nefia/*")
        machine.write(YAML, "# Nothing yet.\n")

    def _grow(self):
        self.first.type("systemctl start nefia")
        await_fault(self.site, "data_not_accepted")
        for machine in self.site.others(self.first):
            join(self.first, machine)
        self._await_refusal()
        type_block(self.holder, shop.ACCEPT_LOSS)

    def _await_refusal(self):
        answers = self.orders.answers
        at_leisure(lambda: self.holder.succeeds("nefia data list"), "it has joined")
        time.sleep(WAIT_SECONDS)
        assert "--accept-loss" in self.holder.type("nefia data accept", fails=True)
        assert self.orders.answers == answers


def test_no_order_and_no_upload_is_lost_at_random(site, pytestconfig):
    random = Random(pytestconfig.option.seed)
    operator = Operator(site, random)
    steps = ["switchover", "crash", "move", "unmount", "replace", "restore", "recover"]
    steps *= {"short": 1, "normal": 2, "full": 6}[pytestconfig.option.form]
    for step in random.sample(steps, len(steps)):
        print(f"--- {step}")
        getattr(operator, step)()
        operator.settle()
    print(f"{operator.orders.answers} orders and {operator.uploads.answers} uploads")
