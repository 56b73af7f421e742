"""A fresh Debian machine with the package takes over from wg-easy. Devices keep their files."""

import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from tests.hub.wg_easy import data
from tests.lab.company import NAME, SERVER, Company
from tests.lab.first_hub import install, invite_laptop, preset_timeouts, printed_link
from tests.lab.machines.base import Machine
from tests.lab.machines.nspawn import base_image
from tests.lab.procedures import VIRTUAL_IP
from tests.manual.pages import blocks
from tests.waiting import at_leisure

_, SETUP, _, ASSIGN, _ = (block.text.strip() for block in blocks("docs/start/from-wg-easy.md"))


@pytest.fixture
def image(debian: str) -> Path:
    return base_image(debian)


@pytest.fixture
def machine(company: Company, package, timeouts) -> Machine:
    installed = install(company, package)
    preset_timeouts(installed, timeouts)
    return installed


def old_file(client: data.Client, version: int, route: str) -> str:
    text = client.file(version).replace(f"{data.HOST}:{data.PORT}", f"{NAME}:51820")
    return text.replace("10.50.0.0/24", route)


def test_the_page_moves_a_company_from_version_15(company: Company, machine: Machine):
    """As on the page, the router forwards nothing to the new hub until it is set up."""
    clients = data.company(int(time.time()))
    (tom := clients[-1]).name = "Tom's Laptop"
    (copy := machine.root / "root/wg-easy").mkdir()
    with closing(sqlite3.connect(data.write_15(copy, clients))) as db, db:
        db.execute("UPDATE user_configs_table SET host = ?, port = 51820", [NAME])
    closed = ("unreachable", "to", VIRTUAL_IP, "iif", "wan")
    company.router.run("ip", "rule", "add", *closed)
    answers = f"--virtual-ip {VIRTUAL_IP} --acme {company.ca_options} --yes"
    told = machine.type(f"cd && {SETUP} {answers}")
    assert "150 imported" in told

    company.router.run("ip", "rule", "delete", *closed)
    machine.type("nefia portal renew")
    company.connect(old_file(tom, version=15, route=SERVER))
    at_leisure(
        lambda: "certificate_expires_at" in machine.type("nefia service list -o json"),
        "the certificate arrives",
    )
    assert "10.8.0.152/32" in invite_laptop(company, printed_link(told))
    for command in (*ASSIGN.splitlines(), "nefia cluster status --check"):
        machine.type(command)

    company.client.leave(because="its owner is suspended")
    machine.type("nefia person suspend tom")
    assert not company.answers()


def test_version_14_is_taken_over_though_port_80_opens_late(company: Company, machine: Machine):
    client = data.Client(2)
    data.write_14(machine.root / "root", [client])
    (machine.root / "root/env").write_text(f"WG_HOST={NAME}\nWG_ALLOWED_IPS=10.99.0.0/24\n")
    rule = "type filter hook forward priority 0; tcp dport 80 reject;"
    company.router.run("nft", f"table ip closed {{ chain web {{ {rule} }}\n}}")
    options = f"--from wg0.json --env env --virtual-ip {VIRTUAL_IP} --acme {company.ca_options}"
    assert "run nefia portal renew" in machine.type(f"cd && nefia setup {options}")

    company.router.run("nft", "delete table ip closed")
    machine.type("nefia portal renew")
    company.connect(old_file(client, version=14, route="10.99.0.0/24"))
    company.site.healthy()
    assert "no certificate" not in machine.type(f"cd && nefia setup {options}")
