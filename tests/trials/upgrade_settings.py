"""Settings that 0.10.0 runs, and that this version refuses.

All of them fit on one hub. docs/operate/upgrading.md has the same cases as a table.
"""

import json

from attrs import field, frozen

from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import YAML, append
from tests.lab.site import Site

UNITS = "etc/systemd/system"
SLEEP = "#!/bin/sh\nexec sleep infinity\n"
SLEEPER = "[Service]\nExecStart=sleep infinity\n"
TOKEN = "0123456789abcdef" * 3
TOKENS = "/etc/nefia/tokens"
PORTAL = {
    "name": "portal",
    "kind": "portal",
    "url": "https://vpn.example.com",
    "listen": "unix:/run/nefia-portal.sock",
}
NO_DATA = {"accept_local_data": []}
ORDERS = ("sh", "-ec", "while :; do date > /var/lib/orders/last; sleep 0.2; done")
RULES = [{"name": "all", "match": {"type": "a"}, "do": [{"action": "enqueue", "queue": "events"}]}]


@frozen
class Change:
    """What an operator does with 0.10.0, in the order of the fields."""

    files: dict[str, str] = field(factory=dict)
    """They are written on each machine."""
    on_each: str = ""
    services: list[dict] = field(factory=list)
    """Each replaces the service of its name."""

    def prepare(self, site: Site) -> None:
        for machine in site.machines:
            for path, text in self.files.items():
                machine.write(path, text)
            if self.on_each:
                machine.type(self.on_each)

    def write_services(self, machine: NspawnMachine) -> None:
        for service in self.services:
            # A push leaves the sender's file as it is, so each service stays on one line.
            machine.run("sed", "-i", f'/"name": "{service["name"]}", "kind"/d', f"/{YAML}")
            append(machine, f"  - {json.dumps(service)}\n")


@frozen
class Refused:
    """A setting for which the upgrade is refused, until the operator has made its `cure`."""

    setting: Change
    names: str
    """The refusal has this text."""
    cure: Change


def command(name, *run, **keys):
    return {"name": name, "kind": "command", "run": list(run), **keys}


def hook(name, *on_promote, **keys):
    return {"name": name, "kind": "hook", "on_promote": list(on_promote), **keys}


def unit(name, **keys):
    return {"name": name, "kind": "systemd", "unit": f"{name}.service", **keys}


def reactor(host, **keys):
    return {"name": "events", "kind": "reactor", "listen": f"{host}:9500", "rules": RULES, **keys}


def openid_portal(**keys):
    """Nothing listens at its provider's address, since nobody signs in."""
    openid = {"issuer": "https://127.0.0.1:8443", "client_id": "nefia", "claim": "groups"}
    openid |= {"client_secret_file": "/etc/nefia/portal-secret", "admins": ["it"], **keys}
    return PORTAL | {"openid": openid}


SHOP = command("shop", "docker", "run", "--rm", "shop") | NO_DATA
MAILER = hook("mailer", "/opt/start-mailer")
ADDRESS = hook("address", "ip", "address", "replace", "10.9.9.9/32", "dev", "lo")
BLOG = command("blog", "sleep", "365d", user="blog")

REFUSED = {
    "containers": Refused(
        Change(files={"usr/local/bin/docker": SLEEP}, services=[SHOP]),
        names="run of shop starts containers",
        cure=Change(services=[SHOP | {"accept_unfenced": True}]),
    ),
    "script-that-starts-a-unit": Refused(
        Change(
            files={
                f"{UNITS}/mail.service": SLEEPER,
                "opt/start-mailer": "#!/bin/sh\nsystemctl start mail\n",
            },
            on_each="systemctl daemon-reload",
            services=[MAILER],
        ),
        names="/opt/start-mailer:2",
        cure=Change(services=[MAILER | {"accept_unfenced": True}]),
    ),
    "address": Refused(
        Change(services=[ADDRESS]),
        names="on_promote of address adds",
        cure=Change(services=[ADDRESS | {"accept_unfenced": True}]),
    ),
    "unit-with-state": Refused(
        Change(
            files={f"{UNITS}/wiki.service": f"{SLEEPER}StateDirectory=wiki\n"},
            on_each="systemctl daemon-reload",
            services=[unit("wiki")],
        ),
        names="/var/lib/wiki",
        cure=Change(services=[unit("wiki", accept_local_data=["/var/lib/wiki"])]),
    ),
    "plain-unit": Refused(
        Change(
            files={f"{UNITS}/proxy.service": SLEEPER},
            on_each="systemctl daemon-reload",
            services=[unit("proxy")],
        ),
        names="would start proxy",
        cure=Change(services=[unit("proxy") | NO_DATA]),
    ),
    "public-reactor": Refused(
        Change(
            on_each=f"ip address add 11.0.0.9/32 dev lo && umask 077 && echo {TOKEN} > {TOKENS}",
            services=[reactor("0.0.0.0", token_file=TOKENS)],
        ),
        names="reactor_public_without_tls",
        cure=Change(services=[reactor("127.0.0.1", token_file=TOKENS)]),
    ),
    "openid-without-recheck": Refused(
        Change(
            on_each="umask 077; echo secret-of-the-client > /etc/nefia/portal-secret",
            services=[openid_portal()],
        ),
        names="openid.recheck",
        cure=Change(services=[openid_portal(recheck="")]),
    ),
    "unconfined-command": Refused(
        Change(
            on_each="install -d -o nobody /var/lib/orders",
            services=[command("orders", *ORDERS, user="nobody")],
        ),
        names="orders may be from before 0.10.0",
        cure=Change(
            services=[
                command("orders", *ORDERS, user="nobody", accept_local_data=["/var/lib/orders"])
            ]
        ),
    ),
    "home-in-the-cache": Refused(
        Change(
            on_each="useradd --system --create-home --home-dir /var/cache/blog blog",
            services=[BLOG | NO_DATA],
        ),
        names="home_not_declared",
        cure=Change(services=[BLOG | {"accept_local_data": ["/var/cache/blog"]}]),
    ),
}
