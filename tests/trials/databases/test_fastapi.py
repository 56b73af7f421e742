"""The FastAPI shop of docs/examples/fastapi/ is set up and deployed by the text of its page."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from nefia.base.errors import EXIT_REVERTED
from tests import ROOT
from tests.lab import faults
from tests.lab.machines import python
from tests.lab.machines.images import cached_layer, package_layer, run_in
from tests.lab.machines.nspawn import base_image
from tests.lab.procedures import edit
from tests.manual.pages import commands, section
from tests.trials.databases.servers import SECONDS
from tests.trials.databases.steps import with_version
from tests.trials.programs.machines import cluster_with
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

PAGE = "docs/guides/fastapi.md"
EXAMPLE = "docs/examples/fastapi"
ON_EVERY_SERVER, ON_THE_HOLDER, _ = section(PAGE, "1. Prepare the servers")
[SERVICES] = section(PAGE, "3. Add the services")
_, DEPLOY, ORDER, REPORT = section(PAGE, "4. Deploy")
SECOND_VERSION, ROLLBACK = section(PAGE, "5. Deploy a second version, and roll it back")
PACKAGES, ADD_USER = (command for command, _ in commands(ON_EVERY_SERVER))
INSTALL = f"""set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
{PACKAGES} --no-install-recommends
rm /usr/sbin/policy-rc.d
"""
"""The policy keeps the servers from starting outside a machine."""
OFFLINE_PIP = "[global]\nno-index = true\nfind-links = /var/cache/wheels\n"
PUSH = "cd ~/shop && nefia config push --yes --file /srv/shop=dist"
ERROR_PAGE = "The shop is closed for a moment."


def install(root):
    python.add_python(root)
    run_in(root, INSTALL)


@pytest.fixture
def site(debian, image, timeouts):
    base = base_image(debian)
    recipe = f"{INSTALL}{python.installation().name}".encode()
    # nefia's package adds to /etc/passwd too, so this layer has to be made above it.
    packages = cached_layer(package_layer(base), "fastapi", recipe, install, below=base)
    with cluster_with(Path(f"{packages}:{image}"), timeouts) as site:
        yield site


def add_clone_and_wheels(machine):
    """The machine reaches no package index, so its pip finds the wheels in a directory."""
    clone = machine.root / "root/nefia"
    listing = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True)
    for name in filter(None, listing.split("\0")):
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name)
    [backend] = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    wanted = ["-r", ROOT / EXAMPLE / "requirements.txt", clone, backend]
    download = [sys.executable, "-m", "pip", "wheel", "--quiet"]
    wheels = machine.root / "var/cache/wheels"
    subprocess.run([*download, "--wheel-dir", wheels, *wanted], check=True)
    machine.write("etc/pip.conf", OFFLINE_PIP)


def follow(machine, block):
    """Paste the block into a shell. Its output ends with what the page shows."""
    printed = machine.type(f"set -e\n{block.text}")
    assert printed.strip().endswith(block.output.strip())


def health(machine):
    return machine.type("curl --silent --max-time 5 http://192.0.2.10/health || true")


def receipts(machine):
    psql = "cd / && runuser -u shop -- psql -tAc 'select id from orders where has_receipt'"
    return machine.type(psql).split()


def test_the_shop_is_deployed_rolled_back_and_closed_with_its_database(site):
    holder, standby, _ = site.machines
    add_clone_and_wheels(holder)
    for machine in site.machines:
        machine.type(ADD_USER)
    at_leisure(lambda: holder.succeeds("pg_isready"), "Debian has started PostgreSQL", SECONDS)
    follow(holder, ON_THE_HOLDER)
    set_services(holder, with_version(holder, SERVICES.text))

    follow(holder, DEPLOY)
    follow(standby, ORDER)
    at_leisure(lambda: receipts(holder) == ["1"], "the worker has sent the receipt")
    follow(holder, REPORT)

    follow(holder, SECOND_VERSION)
    follow(holder, ROLLBACK)

    # The smoke test refuses a worker that cannot be imported.
    edit(holder, "import asyncio", "import asincio", "root/shop/dist/receipts.py")
    assert "No module named 'asincio'" in holder.type(PUSH, fails=True)
    edit(holder, "import asincio", "import asyncio", "root/shop/dist/receipts.py")

    # A version that fails its check is undone.
    edit(holder, '"/health"', '"/helth"', "root/shop/dist/shop.py")
    assert holder.type(f"{PUSH}; echo $?").split()[-1] == str(EXIT_REVERTED)
    assert health(standby) == '"ok"'

    # Only the database is down.
    holder.ok("service", "stop", "postgresql")
    assert ERROR_PAGE in standby.type(ORDER.text)
    holder.ok("service", "start", "postgresql")

    # Its whole server is down.
    with faults.power_loss(holder):
        at_leisure(lambda: ERROR_PAGE in health(standby), "another nginx answers", SECONDS)
    at_leisure(lambda: health(standby) == '"ok"', "the shop is back", SECONDS)
    assert standby.type(ORDER.text) == '{"order":2}'
    at_leisure(lambda: sorted(receipts(holder)) == ["1", "2"], "the worker is back")
