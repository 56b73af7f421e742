"""Follows docs/start/first-hub.md on three fresh Debian machines. It needs root and pebble.

    python -m tests.trials.first_hub [--release NAME] [--package FILE] [--by-hand DIRECTORY]

The commands and the answers are those of the page. Only options are added: apt is told not to ask,
and to take wireguard-go instead of a kernel, and `nefia setup` to use pebble as its CA.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from tests.hub.wg_easy import data as wg_easy
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import COMMAND_SECONDS, Machine, base_image
from tests.manual.pages import blocks, commands, prose
from tests.portal.browser import Browser
from tests.trials.company import FORWARDED, GATEWAY, NAME, SERVER, Company
from tests.trials.hub import VIRTUAL_IP
from tests.waiting import at_leisure
from tools.debian_package import ROOT, build

PAGE = "docs/start/first-hub.md"
MAX_COMMANDS = 8
INSTALL, SETUP, JOIN, CONNECT, SCRIPTED = [c for block in blocks(PAGE) for c, _ in commands(block)]
[DIALOGUE] = [block.text for block in blocks(PAGE) if block.kind == "text"]
APT_OPTIONS = "--yes --no-install-recommends wireguard-go"


def answer_setup(
    company: Company, machine: Machine, command: str = SETUP, shown: str = DIALOGUE
) -> str:
    """Run the guided command on a terminal, and return what it has printed."""
    lines = shown.replace("Let's Encrypt", company.pebble.url).splitlines()
    dialogue = dict(line.rsplit(":", 1) for line in lines)
    company.say(f"{machine.name}# {command}")
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", 0) as keys, open(terminal, "rb") as stdin:
        keys.write("".join(f"{answer.strip()}\n" for answer in dialogue.values()).encode())
        argv = (*machine.prefix, "sh", "-c", f"exec {command} {company.ca_options} 2>&1")
        done = subprocess.run(
            argv, stdin=stdin, capture_output=True, text=True, timeout=COMMAND_SECONDS
        )
    print(done.stdout, flush=True)
    assert done.returncode == 0
    assert all(question in done.stdout for question in dialogue)
    assert "warning" not in done.stdout
    return done.stdout


def invite_laptop(company: Company, link: str) -> str:
    """Return the laptop's file. The administrator and its owner have a browser each."""

    async def invite(browser: Browser) -> str:
        page = await browser.open(link)
        assert "passkey" in page.text
        home = await browser.press(page, "Sign in without a passkey")
        chooser = await browser.follow(home, "Invite")
        form = await browser.open(f"{chooser.url}?search=Anna")
        assert not form.all("p", **{"class": "notice warn"}), form.text
        return (await browser.press(form, "Create link", name="laptop")).one(id="link").text

    invitation = company.browse(invite)

    async def accept(browser: Browser) -> str:
        page = await browser.open(invitation)
        return (await browser.press(page, page.one("button").text)).one(id="file").text

    return company.browse(accept)


def follow_page(company: Company) -> int:
    """Go on from the installation until the laptop reaches the server. Count the commands."""
    first, *others = company.machines
    told = answer_setup(company, first)
    assert tuple(re.findall(rf"(\S+) +to {VIRTUAL_IP}:", told)) == FORWARDED
    assert ", ".join(FORWARDED) in prose(PAGE)
    assert "Without access rules, a device" in told
    assert "admit 9700/tcp, 9700/udp, 9750/tcp." in told
    joins = re.findall(JOIN.replace("TOKEN", r"\S+"), told)
    for machine, command in zip(others, joins, strict=True):
        company.type(machine, command)
    assert "has joined already" in company.type(others[0], joins[0])
    [link] = re.findall(rf"https://{NAME}/\S+", told)
    (file := company.directory / "laptop.conf").touch(0o600)
    file.write_text(invite_laptop(company, link))
    assert not company.answers()
    company.say(f"laptop# {CONNECT}")
    company.laptop.run("env", "-C", str(company.directory), *shlex.split(CONNECT))
    company.settled()
    return len([SETUP, *joins, CONNECT])


def secrets_of(machine: Machine) -> dict[Path, bytes]:
    files = (*machine.root.glob("etc/nefia/*.*"), *machine.root.glob("etc/wireguard/*"))
    return {path: path.read_bytes() for path in files if path.is_file()}


def mistype(company: Company, machine: Machine) -> None:
    """The router's address is no virtual IP, and the refusal leaves the machine fresh."""
    before, command = secrets_of(machine), f"{SCRIPTED} {company.ca_options}"
    assert "is in use" in company.type(machine, command.replace(VIRTUAL_IP, GATEWAY), fails=True)
    assert secrets_of(machine) == before


def run_again(company: Company, machine: Machine) -> None:
    before = secrets_of(machine)
    told = json.loads(company.type(machine, f"{SCRIPTED} {company.ca_options} 2>/dev/null"))
    assert (told["join"], told["warnings"]) == ({}, [])
    assert secrets_of(machine) == before


def lose_leader(company: Company) -> None:
    company.switch_off(leader := company.settled())
    at_leisure(company.answers, "the laptop reaches the server again")
    company.switch_on(leader)
    leader.host.run("ip", "route", "replace", "default", "via", GATEWAY)
    company.settled()


def come_from_wg_easy(company: Company, machine: Machine) -> None:
    """A client keeps its file. Port 80 is forwarded late, so the first order fails."""
    client = wg_easy.Client(2)
    wg_easy.write_14(machine.root / "root", [client])
    (machine.root / "root/env").write_text(f"WG_HOST={NAME}\nWG_ALLOWED_IPS=10.99.0.0/24\n")
    rule = "type filter hook forward priority 0; tcp dport 80 reject;"
    company.router.run("nft", f"table ip closed {{ chain web {{ {rule} }}\n}}")
    options = f"--from wg0.json --env env --virtual-ip {VIRTUAL_IP} --acme {company.ca_options}"
    assert "run nefia portal renew" in company.type(machine, f"cd && {SETUP} {options}")
    company.router.run("nft", "delete table ip closed")
    company.type(machine, "nefia portal renew")
    text = client.file(14).replace(f"{wg_easy.HOST}:{wg_easy.PORT}", f"{NAME}:51820")
    (file := company.directory / "laptop.conf").write_text(text.replace("10.50.", "10.99."))
    company.laptop.run("wg-quick", "up", str(file))
    company.settled()
    assert "no certificate" not in company.type(machine, f"cd && {SETUP} {options}")


def boot(company: Company, package: Path, count: int) -> None:
    for n in range(count):
        shutil.copy(package, company.add(f"node-{n + 1}").root / "root")


def install(company: Company) -> Machine:
    """Return the first machine."""
    for machine in company.machines:
        company.type(machine, f"cd && {INSTALL} {APT_OPTIONS}", shows=False)
    return company.machines[0]


def wait_for_operator(company: Company, directory: Path) -> None:
    """Write a script for each host that runs a command line there, or else a shell."""
    directory.mkdir(parents=True, exist_ok=True)
    hosts = {each.name: (each, "/root") for each in company.machines}
    others = {"laptop": company.laptop, "router": company.router, "server": company.remote}
    for name, (host, home) in (hosts | {n: (h, directory) for n, h in others.items()}).items():
        enter = shlex.join((*host.prefix, "env", "-C", str(home)))
        (directory / name).write_text(f'#!/bin/sh\nexec {enter} bash -c "${{*:-bash}}"\n')
        (directory / name).chmod(0o700)
    (directory / "root.pem").write_text(company.pebble.root)
    print(f"{directory} has a script for each host, and root.pem for the laptop's browser.")
    print(f"The package is in /root. Add to apt-get: {APT_OPTIONS}")
    print(f"Add to nefia setup: {company.ca_options}")
    print(f"The server is http://{SERVER}/. End with Ctrl-C, or kill {os.getpid()}.", flush=True)
    signal.pause()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.first_hub")
    parser.add_argument("--release", default="bookworm", help="Debian's (default bookworm)")
    parser.add_argument("--package", type=Path, help="one that is built already")
    parser.add_argument("--by-hand", type=Path, metavar="DIRECTORY", help="only provide the hosts")
    options = parser.parse_args()
    with scratch() as built:
        package = options.package or build(ROOT, options.release, built)
        with scratch() as directory, Company(directory, base_image(options.release)) as company:
            boot(company, package, 3)
            if options.by_hand:
                wait_for_operator(company, options.by_hand.absolute())
                return
            mistype(company, first := install(company))
            count = len(company.machines) + follow_page(company)
            company.say(f"The laptop reaches the office's server after {count} commands.")
            assert count <= MAX_COMMANDS
            lose_leader(company)
            run_again(company, first)
        with scratch() as directory, Company(directory, base_image(options.release)) as company:
            boot(company, package, 1)
            come_from_wg_easy(company, install(company))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    main()
