"""The holder of a database dies for good, and its dump is restored by the text of the page."""

import pytest

from tests.lab import faults
from tests.manual.pages import blocks
from tests.trials.data.shop import type_block
from tests.trials.databases.orders import Customer, pin_shop, shop_site, stored_orders
from tests.trials.databases.servers import SECONDS
from tests.trials.databases.steps import with_version
from tests.waiting import at_leisure

PAGE = "docs/guides/restore-dump.md"
_, DUMP_SCRIPT, DUMP, RESTORE_SCRIPT, RESTORE, LOOK, START, FREE_KEYS = blocks(PAGE)
BACKUP = "var/backups/shop"


@pytest.fixture
def site(debian, image, timeouts):
    with shop_site(debian, image, timeouts) as site:
        for machine in site.machines:
            for script in (DUMP_SCRIPT, RESTORE_SCRIPT):
                machine.write(f"usr/local/bin/{script.text.split()[2]}", script.text)
        pin_shop(site)
        yield site


def is_new_task(machine, number):
    """Push the order's task, and finish it. Return False if the queue takes it for a duplicate."""
    machine.ok("queue", "push", "--queue=orders", f"--key=order-{number}", str(number))
    task = machine.json("queue", "claim", "--queue=orders").get("task")
    if task is None:
        return False
    machine.ok("queue", "ack", task["id"], str(task["token"]))
    return True


def is_stopped(machine, name):
    [service] = [each for each in machine.status()["services"] if each["name"] == name]
    return service["state"] == "stopped"


def test_a_dump_is_restored_before_the_shop_starts(site):
    old, new, _ = site.machines
    customer = Customer(site)
    dumped = [customer.order(), customer.order()]
    type_block(old, DUMP)
    copy = {file.name: file.read_bytes() for file in (old.root / BACKUP).iterdir()}
    lost = customer.order()
    assert is_new_task(old, lost)

    with faults.power_loss(old):
        at_leisure(lambda: site.leader() is not old, "another node leads", SECONDS)
        new.run("systemctl", "start", with_version(new, "postgresql@15-main"), check=False)
        assert not new.succeeds("pg_isready"), "the gate lets no dump be loaded before the accept"

        # A dump that was cut off changes nothing.
        new.write(f"{BACKUP}/roles.sql", copy["roles.sql"].decode())
        (new.root / BACKUP / "shop.dump").write_bytes(copy["shop.dump"][:-20])
        new.type(RESTORE.text, fails=True)
        assert old.node_id in new.ok("data", "list")

        (new.root / BACKUP / "shop.dump").write_bytes(copy["shop.dump"])
        for _ in ("once", "and again"):
            told = new.type(RESTORE.text)
            assert told.endswith(RESTORE.output)
            assert is_stopped(new, "shop")
            assert stored_orders(new) == dumped

        assert "done" in new.type(LOOK.text)
        type_block(new, START)
        number = customer.order()
        assert number > lost
        assert is_new_task(new, number)

        assert not is_new_task(new, lost)
        type_block(new, FREE_KEYS)
        assert is_new_task(new, lost)

    assert site.healthy(SECONDS) is new
    assert not old.succeeds("pg_isready")
    assert stored_orders(new)[:3] == [*dumped, number]
