"""Provides the hosts of docs/start/first-hub.md, so that you can follow the page yourself.

python -m tests.lab.by_hand DIRECTORY
"""

import os
import shlex
import signal
import sys
from pathlib import Path

from tests.lab.company import SERVER, Company
from tests.lab.first_hub import APT_OPTIONS, boot
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import base_image, nspawn
from tests.lab.procedures import MANUAL
from tests.lab.site import Site
from tools.debian_package import ROOT, build

DEBIAN = "bookworm"


def write_script(file: Path, prefix: tuple[str, ...], home: Path) -> None:
    """The script runs a command line on a host, or else a shell."""
    enter = shlex.join((*prefix, "env", "-C", str(home)))
    file.write_text(f'#!/bin/sh\nexec {enter} bash -c "${{*:-bash}}"\n')
    file.chmod(0o700)


def provide(site: Site, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    package = build(ROOT, site.directory)
    company = Company(site)
    for _ in range(3):
        machine = boot(company, package)
        write_script(directory / machine.node_id, machine.prefix, Path("/root"))
    for name in ("laptop", "router", "server"):
        write_script(directory / name, getattr(company, name).prefix, directory)
    (directory / "root.pem").write_text(company.pebble.root)
    print(f"{directory} has a script for each host, and root.pem for the laptop's browser.")
    print(f"The package is in /root. Add to apt-get: {APT_OPTIONS}")
    print(f"Add to nefia setup: {company.ca_options}")
    print(f"The server is http://{SERVER}/. End with Ctrl-C, or kill {os.getpid()}.", flush=True)


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # Otherwise the machines would run on.
    bare = nspawn(base_image(DEBIAN))
    with scratch() as disks, Site(disks, bare, count=0, network=MANUAL) as site:
        provide(site, Path(sys.argv[1]).absolute())
        signal.pause()


if __name__ == "__main__":
    main()
