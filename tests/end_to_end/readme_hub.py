"""Makes a site the README's hub: mTLS by invitation, a virtual IP, a tunnel and a device."""

import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.lab.laptops import Tunnel
from tests.lab.machines.base import Machine
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.waiting import at_leisure

WIREGUARD_GO, LOG_WRITER = "wireguard-go", "log writer"


def form_readme_hub(site: Site, *more_services: dict[str, Any]) -> None:
    """The other machines get the first one's nefia.yaml when they join."""
    first, *others = site.machines
    # This is what `nefia tunnel init` would write, which older releases lack.
    tunnel = Tunnel(first.directory).service(config="hub/wg0.conf", source=VIRTUAL_IP)
    first.configure(services=[virtual_ip(name="wg0-address"), tunnel, *more_services])
    first.ok("cluster", "init", "--tls")
    first.start()
    site.serving()
    for machine in others:
        machine.config.unlink()
        invited = first.cli("cluster", "invite", machine.node_id)
        assert invited.returncode == 0, invited.stderr
        machine.ok(*shlex.split(invited.stdout)[1:])
        machine.start()
        machine.wait_ready()
    at_leisure(lambda: site.leader().status()["failure_tolerance"] == 1, "all nodes vote")
    site.serving().ok("tunnel", "add", "laptop")


def processes_of(machine: Machine) -> dict[str, int]:
    """Return the pid of everything that runs on the machine, by a name for its job."""
    found = {"daemon": machine.pid}
    for pid in sorted(set(machine.host.processes()) - {machine.host.pid, machine.pid}):
        with suppress(OSError, IndexError):
            name = _job_of(pid)
            found[f"{name} {pid}" if name in found else name] = pid
    return found


def _job_of(pid: int) -> str:
    words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    if words[0] == "dd" or "read -r line" in words[-2]:
        return LOG_WRITER
    if {"nefia.guard", "nefia.services.guard"}.intersection(words):
        # In a release the writer is a fork of the guard, with only a pipe and the streams.
        return "guard" if len(os.listdir(f"/proc/{pid}/fd")) > 4 else LOG_WRITER
    return words[words.index("-m") + 1] if "-m" in words else Path(words[0]).name
