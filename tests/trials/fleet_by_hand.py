"""Provides the nodes and hosts of docs/start/fleet.md, and an MCP client, for use by hand.

python -m tests.trials.fleet_by_hand DIRECTORY
"""

import os
import shlex
import signal
import sys
from pathlib import Path

from tests.lab.by_hand import DEBIAN, write_script
from tests.lab.daemon import PATIENT
from tests.lab.machines.images import image_of_checkout, scratch
from tests.lab.site import Site
from tests.trials.fleet_pages import add_fleet, formed
from tools.debian_package import ROOT

AGENT = """\
#!/bin/sh
server="{directory}/${{NODE:-node-2}} nefia mcp serve --no-membership --command-queue fleet"
cd {root} && exec {python} -m tests.cli.mcp.shell_agent "$server" "$@"
"""
KILL_LEADER = """\
#!/bin/sh
for node in {directory}/node-*; do
    if "$node" 'nefia status -o json' 2>/dev/null | grep -q '"is_leader": *true'; then
        echo "Killing the daemon of ${{node##*/}}. systemd starts it again."
        exec "$node" 'systemctl kill --kill-whom=main --signal=KILL nefia'
    fi
done
echo "No node leads." >&2
exit 1
"""


def provide(site: Site, directory: Path) -> None:
    hosts = add_fleet(site)
    for host in hosts:
        host.write("srv/app/version", "1.0\n")
        host.run("chown", "--recursive", "deploy:", "/srv/app")
    site.machines[0].type(f"nefia session open --host {hosts[0]} --cwd /srv/app")
    for machine in (*site.machines, *hosts):
        write_script(directory / machine.node_id, machine.prefix, Path("/root"))
    paths = {"directory": directory, "root": ROOT, "python": sys.executable}
    for name, script in (("mcp", AGENT), ("kill-leader", KILL_LEADER)):
        (directory / name).write_text(script.format_map(paths))
        (directory / name).chmod(0o700)
    print(f"{directory} has a script for each machine. It runs a command line, or a shell.")
    print("On the hosts, the user deploy owns /srv/app. One session is open there.")
    print("`mcp list` and `mcp call TOOL JSON` use the MCP server of node-2, or of $NODE.")
    print(f"`kill-leader` kills its daemon. End with Ctrl-C, or kill {os.getpid()}.", flush=True)


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    directory = Path(sys.argv[1]).absolute()
    if shlex.quote(str(directory)) != str(directory):
        sys.exit("The scripts need a directory whose path has no special characters.")
    directory.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # Otherwise the machines would run on.
    with scratch() as layers, formed(DEBIAN, image_of_checkout(DEBIAN, layers), PATIENT) as site:
        provide(site, directory)
        signal.pause()


if __name__ == "__main__":
    main()
