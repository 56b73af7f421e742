"""A new user follows the manual from three bare Debians to a web server behind a virtual IP.

It needs the package registries.
"""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.first_hub import converse, preset_timeouts, printed_joins
from tests.lab.procedures import VIRTUAL_IP, YAML, append
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import on_one_host
from tests.manual.pages import blocks, commands
from tests.trials.bare_machines import BareMachine, bare_image
from tests.trials.installer import INSTALL

pytestmark = pytest.mark.timeout(3600)

PAGE = "docs/start/virtual-ip.md"
SETUP, _, WEB_SERVER, PUSH, DRILL = [it for block in blocks(PAGE) for it, _ in commands(block)]
_, DIALOGUE = [block.text for block in blocks(PAGE) if block.kind == "text"]
[SERVICES] = [block.text for block in blocks(PAGE) if block.kind == "yaml"]


@pytest.fixture(scope="module")
def image(debian: str) -> Iterator[Path]:
    with bare_image(debian) as image:
        yield image


def test_the_web_server_survives_a_power_loss(debian_site: Site, timeouts):
    site = debian_site
    bare = [BareMachine.at(site) for _ in range(3)]
    first, *others = site.machines
    site.add(on_one_host(site.machines, VIRTUAL_IP))
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda each: each.type(INSTALL), bare))

    preset_timeouts(first, timeouts)
    told = converse(first, SETUP, [f"{line} ".rsplit(": ", 1) for line in DIALOGUE.splitlines()])
    assert not re.search(r"warning\b", told)
    for machine, command in zip(others, printed_joins(told), strict=True):
        machine.type(command)
    assert "No machine is left to join" in first.type(SETUP)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda each: each.type(f"{WEB_SERVER} -qq --yes >/dev/null"), bare))
    there_already, web = re.split(r"(?=  - name: web)", SERVICES)
    assert (first.root / YAML).read_text().endswith(there_already)
    append(first, web)
    first.type(f"{PUSH} --yes")

    client = site.add_client(VIRTUAL_IP, port=80)
    leader = site.healthy()
    assert [it for it in site.machines if it.succeeds("systemctl is-active nginx")] == [leader]
    first.type(f"{DRILL} --yes")
    with faults.power_loss(site.healthy()):
        client.await_service()
    leader = site.healthy()
    assert [it for it in site.machines if it.succeeds("systemctl is-active nginx")] == [leader]
