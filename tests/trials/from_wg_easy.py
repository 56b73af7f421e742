"""Follows docs/start/from-wg-easy.md on a fresh Debian machine with the package. It needs root.

python -m tests.trials.from_wg_easy [--package FILE]
"""

from __future__ import annotations

import argparse
import re
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from tests.hub.wg_easy import data
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import Machine, base_image
from tests.manual.pages import blocks
from tests.trials.company import NAME, SERVER, Company
from tests.trials.first_hub import APT_OPTIONS, INSTALL, invite_laptop
from tests.trials.hub import VIRTUAL_IP
from tests.waiting import at_leisure
from tools.debian_package import ROOT, build

_, SETUP, _, ASSIGN, _ = (block.text.strip() for block in blocks("docs/start/from-wg-easy.md"))


def follow_page(company: Company, machine: Machine) -> None:
    """As on the page, the router forwards nothing to the new hub until it is set up."""
    clients = data.company(int(time.time()))
    (tom := clients[-1]).name = "Tom's Laptop"
    (copy := machine.root / "root/wg-easy").mkdir()
    with closing(sqlite3.connect(data.write_15(copy, clients))) as db, db:
        db.execute("UPDATE user_configs_table SET host = ?, port = 51820", [NAME])
    closed = ("unreachable", "to", VIRTUAL_IP, "iif", "wan")
    company.router.run("ip", "rule", "add", *closed)
    answers = f"--virtual-ip {VIRTUAL_IP} --acme {company.ca_options} --yes"
    told = company.type(machine, f"cd && {SETUP} {answers} 2>&1")
    assert "150 imported" in told

    company.router.run("ip", "rule", "delete", *closed)
    company.type(machine, "nefia portal renew")
    old = tom.file(15).replace(f"{data.HOST}:{data.PORT}", f"{NAME}:51820")
    (file := company.directory / "old.conf").write_text(old.replace("10.50.0.0/24", SERVER))
    company.laptop.run("wg-quick", "up", str(file))
    at_leisure(company.answers, "the old file reaches the server")

    def has_certificate() -> bool:
        services = company.type(machine, "nefia service list -o json", shows=False)
        return "certificate_expires_at" in services

    at_leisure(has_certificate, "the certificate arrives")
    [link] = re.findall(rf"https://{NAME}/\S+", told)
    assert "10.8.0.152/32" in invite_laptop(company, link)
    for command in (*ASSIGN.splitlines(), "nefia cluster status --check"):
        company.type(machine, command)
    company.type(machine, "nefia person suspend tom")
    assert not company.answers()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--package", type=Path, help="one that is built already")
    package = parser.parse_args().package
    with scratch() as directory, Company(directory, base_image("bookworm")) as company:
        package = package or build(ROOT, "bookworm", directory / "package")
        shutil.copy(package, (machine := company.add("node-1")).root / "root")
        company.type(machine, f"cd && {INSTALL} {APT_OPTIONS}", shows=False)
        follow_page(company, machine)


if __name__ == "__main__":
    main()
