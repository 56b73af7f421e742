"""A push compares the files that a program may read, whatever their language."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

SHOP = {"serve": "exec sleep 1000\n", "lib/cart.js": "price = 1\n", "lib/tax.js": "rate = 1\n"}


@pytest.fixture
def workdir():
    """A service may write below /tmp, so nothing there is compared."""
    with TemporaryDirectory(prefix="nefia-", dir="/opt") as directory:
        yield Path(directory)


def test_an_edited_module_fails_the_push_and_installed_packages_do_not(workdir):
    with machines(workdir, 2) as (_, (first, second)):
        for machine in (first, second):
            for name, text in SHOP.items():
                machine.write(f"shop/{name}", text)
            machine.write("shop/node_modules/native/build.js", f"// built on {machine.node_id}\n")
        shop = {"name": "shop", "kind": "command", "run": ["/bin/sh", "serve"]}
        first.found([shop | {"directory": f"{first.seen}/shop"}])
        second.join(first)
        first.ok("config", "push", "--yes")

        first.write("shop/lib/cart.js", "price = 2\n")

        assert f"{first.seen}/shop/lib/cart.js" in first.refused("config", "push", "--yes")


def test_with_two_servers_an_edited_file_beside_the_program_fails_the_push(workdir):
    with machines(workdir, 2) as (_, (first, second)):
        for machine in (first, second):
            machine.write("shop/app.py", "import time; time.sleep(1000)\n")
            machine.write("shop/.env", "PRICE=1\n")
        shop = {"name": "shop", "kind": "command", "run": ["/usr/bin/python3", "app.py"]}
        first.found([shop | {"directory": f"{first.seen}/shop"}])
        second.join(first)
        first.ok("config", "push", "--yes")

        first.write("shop/.env", "PRICE=2\n")

        assert f"{first.seen}/shop/.env" in first.refused("config", "push", "--yes")
