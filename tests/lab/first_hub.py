"""The steps of docs/start/first-hub.md, at a `Company`.

The commands and the answers are those of the page. Only options are added: apt is told not to ask,
and to take wireguard-go instead of a kernel, and `nefia setup` to use pebble as its CA.
"""

import os
import re
import select
import shutil
import subprocess
import time
from io import FileIO
from pathlib import Path

from tests.lab.company import FORWARDED, NAME, Company
from tests.lab.hub import await_endpoints
from tests.lab.machines.base import COMMAND_SECONDS, Machine
from tests.lab.procedures import VIRTUAL_IP, YAML, first_config
from tests.manual.pages import blocks, commands, prose
from tests.portal.browser import Browser

PAGE = "docs/start/first-hub.md"
INSTALL, SETUP, JOIN, CONNECT, SCRIPTED = [c for block in blocks(PAGE) for c, _ in commands(block)]
[DIALOGUE] = [block.text for block in blocks(PAGE) if "[Y/n]" in block.text]
APT_OPTIONS = "--yes --no-install-recommends wireguard-go"


def boot(company: Company, package: Path) -> Machine:
    """Add a machine that has the package in /root."""
    machine = company.site.add_machine()
    company.trust_pebble(machine)
    shutil.copy(package, machine.root / "root")
    return machine


def install(company: Company, package: Path) -> Machine:
    """Add a machine, and install the package there."""
    machine = boot(company, package)
    machine.type(f"cd && {INSTALL} {APT_OPTIONS}")
    return machine


def preset_timeouts(machine: Machine, raft: dict[str, str]) -> None:
    """`nefia setup` keeps them, and the machines that join get the same."""
    if raft:
        (file := machine.root / YAML).parent.mkdir(exist_ok=True)
        file.write_text(first_config(raft, "cluster:\n  enabled: false\n"))


def answer_setup(
    company: Company, machine: Machine, command: str = SETUP, shown: str = DIALOGUE
) -> str:
    """Run the guided command with the answers that a page shows, and return what it has printed."""
    lines = shown.replace("Let's Encrypt", company.pebble.url).splitlines()
    # The options for the lab's CA are a hub's, and so answer the question about a VPN.
    dialogue = [f"{line} ".rsplit(": ", 1) for line in lines if "WireGuard VPN?" not in line]
    told = converse(machine, f"{command} {company.ca_options}", dialogue)
    assert not re.search(r"warning\b", told), "setup has warned"
    return told


def converse(machine: Machine, command: str, dialogue: list[list[str]]) -> str:
    """Run a command on a terminal, and type each answer once its question is shown."""
    print(f"{machine}# {command}")
    argv = (*machine.prefix, "sh", "-c", f"exec {command}")
    keyboard, terminal = os.openpty()
    with open(terminal, "r+b", 0) as tty:
        process = subprocess.Popen(argv, stdin=tty, stdout=tty, stderr=tty, start_new_session=True)
    shown = ""
    with open(keyboard, "r+b", 0) as keys:
        while text := _read(keys):
            print(text, end="", flush=True)
            shown += text
            if dialogue and dialogue[0][0] in shown.rpartition("\n")[2]:
                time.sleep(0.5)  # A hidden prompt first discards what was typed ahead.
                _, answer = dialogue.pop(0)
                keys.write(f"{answer.strip()}\n".encode())
    assert process.wait(COMMAND_SECONDS) == 0, f"{command} has failed"
    assert not dialogue, f"it has not asked: {dialogue[0][0]}"
    return shown.replace("\r", "")


def _read(terminal: FileIO) -> str:
    is_readable, _, _ = select.select([terminal], [], [], COMMAND_SECONDS)
    assert is_readable, "the command hangs, or asks something else"
    try:
        return terminal.read(4096).decode(errors="replace")
    except OSError:  # The command has closed its terminal.
        return ""


def printed_joins(told: str) -> list[str]:
    return re.findall(JOIN.replace("TOKEN", r"\S+"), told)


def printed_link(told: str) -> str:
    [link] = re.findall(rf"https://{NAME}/\S+", told)
    return link


def invite_laptop(company: Company, link: str) -> str:
    """Return the laptop's file. The administrator and its owner have a browser each."""

    async def invite(browser: Browser) -> str:
        page = await browser.open(link)
        assert "passkey" in page.text, page.text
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


def follow_page(company: Company, raft: dict[str, str]) -> list[str]:
    """Go on from the installation until the laptop reaches the server. Return the commands."""
    first, *others = company.site.machines
    company.trust_pebble(first)
    preset_timeouts(first, raft)
    told = answer_setup(company, first)
    assert tuple(re.findall(rf"(\S+) +to {VIRTUAL_IP}:", told)) == FORWARDED
    assert ", ".join(FORWARDED) in prose(PAGE)
    assert "Devices may reach" in told
    assert "admit 9700/tcp, 9700/udp, 9750/tcp." in told
    joins = printed_joins(told)
    for machine, command in zip(others, joins, strict=True):
        machine.type(command)
    assert "has joined already" in others[0].type(joins[0])
    company.connect(invite_laptop(company, printed_link(told)), CONNECT)
    # A hub that does not know where the laptop is could not call it after a crash.
    await_endpoints(company.site, company.laptop.run("wg", "show", "laptop", "public-key").split())
    company.site.healthy()
    return [SETUP, *joins, CONNECT]


def secrets_of(machine: Machine) -> dict[Path, bytes]:
    files = (*machine.root.glob("etc/nefia/*.*"), *machine.root.glob("etc/wireguard/*"))
    return {path: path.read_bytes() for path in files if path.is_file()}
