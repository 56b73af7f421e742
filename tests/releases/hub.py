"""A release's hub of one node: its files, its backup, and what it said about its peers."""

import json
import shutil
import sys
import tarfile

import pyrage

from tests.manual.machines import CLUSTER, ManualMachine, manual_site

DIRECTORIES = ("etc/nefia", "etc/wireguard", "etc/site", "var/lib/nefia")
PAGE = "/etc/site/page"
LARGE_FILE = "/etc/site/video"
LARGE_BYTES = 9 << 20
"""With this much, the contents of a push are stored apart from its bundle."""
PORTAL = "127.0.0.1:880"
LISTINGS = (
    "tunnel list",
    "tunnel defaults",
    "tunnel access show",
    "tunnel invitations",
    "portal sign-ins",
    "config history",
    "person list",
    "alerts list",
    "tunnel dns show",
    "kv list",
)
CHANGES = (
    "tunnel defaults --route 192.168.1.0/24 --dns 192.168.1.53",
    "tunnel add laptop --owner Zoë --group staff --mtu 1300 --preshared-key",
    "tunnel add builder --group contractors",
    "tunnel access allow staff any --default none",
    "tunnel add lost",
    "tunnel add gone",
    "cluster snapshot",
    "tunnel access allow contractors 10.1.0.20 10.1.5.0/24 --port 22/tcp,8000-8100/tcp",
    "tunnel rotate builder",
    "tunnel disable lost",
    "tunnel remove gone",
    "person add Carol",
    "tunnel add tablet",
    "person assign Carol tablet --keep-key",
    "person set Carol --group contractors --device-limit 2",
    "person add Dave",
    "tunnel add desktop --group staff",
    "person assign Dave desktop --keep-key",
    "person suspend Dave",
    "tunnel add spare --group contractors",
    "person assign Carol spare --keep-key",
    "person unassign spare --drop-group --end-key",
    "person add Erin",
    "person rename Erin Erin-Smith",
    "tunnel log keep 30d",
    "tunnel access apply /etc/nefia/access.yaml --overwrite",
    "tunnel dns on --upstream 192.0.2.53 --allow staff,contractors --force",
    "tunnel dns name files 10.1.5.9",
    "tunnel dns name payroll",
    "kv put importer/cursor 17",
    "kv put importer/owner Zoë",
    "cluster backups --max-age 26h",
    "cluster invite node-2",
)
POLICY = """
default: none
names:
  office: [10.1.0.0/24, "fd01::/64"]
  payroll: 10.1.0.21
includes:
  finance: staff
rules:
  - {group: staff, to: office, except: payroll}
  - {group: finance, to: payroll, ports: 443/tcp, comment: The payroll application}
  - {group: contractors, to: [10.1.0.20, 10.1.5.0/24], ports: [22/tcp, 8000-8100/tcp]}
expectations:
  - {group: staff, does_not_reach: payroll}
  - {group: finance, reaches: payroll, ports: 443/tcp}
  - {only: finance, reaches: payroll}
"""
RECEIVER = """
from wsgiref.simple_server import make_server
def accept(request, respond):
    request["wsgi.input"].read(int(request["CONTENT_LENGTH"] or 0))
    respond("200 OK", [])
    return []
make_server("127.0.0.1", 8081, accept).serve_forever()
"""


def kernel_keys(hub: ManualMachine):
    """Return the tunnel's public key, and the addresses and preshared keys of its peers."""
    fields = ("public-key", "allowed-ips", "preshared-keys")
    return [sorted(hub.host.run("wg", "show", "wg0", it).splitlines()) for it in fields]


def record_hub(release, directory, target):
    with manual_site(directory, count=1) as site:
        [hub] = site.machines
        hub.release = release
        hub.host.keep(sys.executable, "-c", RECEIVER)
        _found(hub)
        hub.type("nefia alerts add json://127.0.0.1:8081/chat --name chat --cluster office")
        hub.type("nefia alerts add http://127.0.0.1:8081/alive --name monitor --heartbeat")
        hub.install(LARGE_FILE, "x" * LARGE_BYTES, 0o644)
        for version in ("first", "second"):
            hub.install(PAGE, version, 0o640)
            hub.type("nefia config push --yes")
            hub.path(LARGE_FILE).unlink(missing_ok=True)  # A backup does not compress it.
        hub.install("/etc/nefia/access.yaml", POLICY, 0o600)
        for change in CHANGES:
            hub.type(f"nefia {change}")
        identity = pyrage.x25519.Identity.generate()
        said = {
            "invitation": hub.type("nefia tunnel invite phone --owner phone --group staff").strip(),
            "login": hub.type("nefia portal login ada").strip(),
            "portal": PORTAL,
            "listings": {command: hub.json(*command.split()) for command in LISTINGS},
            "kernel_keys": kernel_keys(hub),
            "backup_identity": str(identity),
        }
        hub.type(f"nefia backup /var/backups/hub.age --recipient {identity.to_public()}")
        shutil.copy(hub.path("/var/backups/hub.age"), target)
        assert hub.stop() == 0
        (target / "hub.json").write_text(json.dumps(said, indent=1) + "\n")
        with tarfile.open(target / "hub.tar.xz", "w:xz") as archive:
            for name in DIRECTORIES:
                archive.add(f"{hub.path('/')}/{name}/.", name)


def _found(hub):
    site = {"name": "site", "kind": "command", "run": ["sleep", "infinity"], "files": ["/etc/site"]}
    site |= {"directory": "/etc/site", "env_file": "/etc/nefia/site.env", "stop_signal": "INT"}
    site |= {"accept_local_data": ["/var/tmp/site"], "before_start": ["true"], "umask": "027"}
    hub.adopt(f"{CLUSTER}services:\n  - {json.dumps(site)}\n")
    hub.install(PAGE, "", 0o640)
    hub.install("/etc/nefia/site.env", "PORT=8000\n", 0o600)
    hub.type("nefia tunnel init --virtual-ip 192.0.2.10/24")
    hub.type(f"nefia portal init https://vpn.example.com --listen {PORTAL} --user nobody")
    hub.found()
