"""Settings that 0.9.0 runs, and that this version refuses or treats otherwise.

All of them fit on one hub. docs/operate/upgrading.md has the same cases as a table.
"""

from __future__ import annotations

import json

from attrs import field, frozen

from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import PUSH, append
from tests.lab.site import Site

UNITS = "etc/systemd/system"
SLEEP = "#!/bin/sh\nexec sleep infinity\n"
SLEEPER = "[Service]\nExecStart=sleep infinity\n"
MAKE_DATABASE = "import sqlite3; sqlite3.connect('/opt/shop/db').execute('create table a (b)')"
TOKEN = "a-token-of-more-than-thirty-two-characters"
TOKENS = "/etc/nefia/tokens"
WORK = ("nefia", "queue", "work", "--queue")
PORTAL = {
    "name": "portal",
    "kind": "portal",
    "url": "https://vpn.example.com",
    "listen": "unix:/run/nefia-portal.sock",
}
NO_DATA = {"accept_local_data": []}
ORDERS = ("sh", "-ec", "while :; do date > /var/lib/orders/last; sleep 0.2; done")
DECLARE_NO_DATA = (
    """sed -i '/local_data/!s/"kind": "command"/&, "accept_local_data": []/' """
    "/etc/nefia/nefia.yaml"
)
RULES = [{"name": "all", "match": {"type": "a"}, "do": [{"action": "enqueue", "queue": "events"}]}]


@frozen
class Change:
    """What an operator does with 0.9.0, in the order of the fields."""

    files: dict[str, str] = field(factory=dict)
    """They are written on each machine."""
    on_each: str = ""
    services: list[dict] = field(factory=list)
    """They are added to the first machine's nefia.yaml, and pushed."""
    on_first: str = ""
    then_on_each: str = ""

    def make(self, site: Site) -> None:
        first: NspawnMachine = site.machines[0]
        for machine in site.machines:
            for path, text in self.files.items():
                machine.write(path, text)
            if self.on_each:
                machine.type(self.on_each)
        for service in self.services:
            # A push leaves the sender's file as it is, so each service stays on one line.
            first.run(
                "sed", "-i", f'/"name": "{service["name"]}", "kind"/d', "/etc/nefia/nefia.yaml"
            )
            append(first, f"  - {json.dumps(service)}\n")
        if self.services:
            first.type(PUSH)
        if self.on_first:
            first.type(self.on_first)
        for machine in site.machines if self.then_on_each else ():
            machine.type(self.then_on_each)


@frozen
class Refused:
    """A setting for which the upgrade is refused, until the operator has made its `cure`."""

    setting: Change
    names: str
    """The refusal has this text."""
    cure: Change


@frozen
class Accepted:
    """A setting with which the upgrade succeeds."""

    setting: Change
    fault: str = ""
    """The code with which `status --check` fails afterwards, until the `cure`."""
    cure: Change = Change()
    still_works: str = ""
    """A command that succeeds on the leader, before and after the upgrade."""


def command(name, *run, **keys):
    return {"name": name, "kind": "command", "run": list(run), **keys}


def unit(name, of):
    return {"name": name, "kind": "systemd", "unit": of}


def reactor(host, **keys):
    return {"name": "events", "kind": "reactor", "listen": f"{host}:9500", "rules": RULES, **keys}


def openid_portal(**keys):
    """Nothing listens at its provider's address, since nobody signs in."""
    openid = {"issuer": "https://127.0.0.1:8443", "client_id": "nefia", "claim": "groups"}
    openid |= {"client_secret_file": "/etc/nefia/portal-secret", "admins": ["it"], **keys}
    return PORTAL | {"openid": openid}


REFUSED = {
    "systemd-run": Refused(
        Change(services=[command("outside", "systemd-run", "--wait", "--quiet", "sleep", "900")]),
        names="kind: systemd",
        cure=Change(
            files={f"{UNITS}/outside.service": SLEEPER},
            on_each="systemctl daemon-reload",
            services=[unit("outside", "outside.service")],
        ),
    ),
    "foreign-program": Refused(
        Change(
            files={"opt/app/bin/serve": SLEEP},
            services=[command("own-path", "serve", env={"PATH": "/opt/app/bin:/usr/bin:/bin"})],
            then_on_each="chown nobody /opt/app/bin/serve && systemctl reload nefia",
        ),
        names="/opt/app/bin/serve",
        cure=Change(on_each="chown root /opt/app/bin/serve && systemctl reload nefia"),
    ),
    "unit-with-parts": Refused(
        Change(
            files={
                f"{UNITS}/db.service": "[Unit]\nWants=db@main.service\n"
                "[Service]\nType=oneshot\nExecStart=true\nRemainAfterExit=yes\n",
                f"{UNITS}/db@.service": f"[Unit]\nPartOf=db.service\n{SLEEPER}",
            },
            on_each="systemctl daemon-reload",
            services=[unit("db", "db.service")],
        ),
        names="db@main",
        cure=Change(services=[unit("db-main", "db@main.service"), unit("db", "db.service")]),
    ),
    "unit-with-timer": Refused(
        Change(
            files={
                f"{UNITS}/report.service": "[Service]\nType=oneshot\nExecStart=true\n"
                "RemainAfterExit=yes\n",
                f"{UNITS}/report.timer": "[Timer]\nOnCalendar=yearly\n",
            },
            on_each="systemctl daemon-reload && systemctl start report.timer",
            services=[unit("report", "report.service")],
        ),
        names="report.timer",
        cure=Change(on_each="systemctl stop report.timer"),
    ),
    "database-in-files": Refused(
        Change(
            files={"opt/shop/app.py": ""},
            on_each=f'python3 -c "{MAKE_DATABASE}"',
            services=[command("store", "sleep", "infinity", files=["/opt/shop"])],
        ),
        names="/opt/shop/db",
        cure=Change(services=[command("store", "sleep", "infinity", files=["/opt/shop/app.py"])]),
    ),
    "writable-directory-in-files": Refused(
        Change(
            on_each="install -d -o nobody /opt/blog/uploads && touch /opt/blog/app.py",
            services=[command("blog", "sleep", "infinity", user="nobody", files=["/opt/blog"])],
        ),
        names="/opt/blog/uploads",
        cure=Change(
            services=[
                command("blog", "sleep", "infinity", user="nobody", files=["/opt/blog/app.py"])
            ]
        ),
    ),
    "script-with-systemd-run": Refused(
        Change(
            files={"opt/app/start": "#!/bin/sh\nsystemd-run --quiet true\nexec sleep infinity\n"},
            services=[command("script", "/opt/app/start")],
        ),
        names="script_leaves_fence",
        cure=Change(files={"opt/app/start": SLEEP}, on_each="systemctl reload nefia"),
    ),
    "open-env-file": Refused(
        Change(
            files={"opt/app/env": "PORT=8000\n"},
            services=[command("env", "sleep", "infinity", user="nobody", env_file="/opt/app/env")],
            then_on_each="chmod 666 /opt/app/env",
        ),
        names="env_file",
        cure=Change(on_each="chmod 644 /opt/app/env"),
    ),
    "fatal-stop-signal": Refused(
        Change(services=[command("worker", *WORK, "jobs", "--", "true", stop_signal="QUIT")]),
        names="stop_signal",
        cure=Change(services=[command("worker", *WORK, "jobs", "--", "true")]),
    ),
    "portal-on-open-port": Refused(
        Change(services=[PORTAL | {"listen": "127.0.0.1:8080"}]),
        names="portal_port_unprotected",
        cure=Change(services=[PORTAL]),
    ),
    # Nothing can be pushed from here until it is cured.
    "no-enabled": Refused(
        Change(on_first="sed -i 's/^  enabled: true/  # enabled/' /etc/nefia/nefia.yaml"),
        names="cluster.enabled",
        cure=Change(on_first="sed -i 's/^  # enabled/  enabled: true/' /etc/nefia/nefia.yaml"),
    ),
}
"""These are made together, and cured in the reverse order."""

REFUSED_REACTORS = {
    "no-token": Refused(
        Change(services=[reactor("127.0.0.1")]),
        names="token_file",
        cure=Change(
            on_each=f"umask 077; echo {TOKEN} > {TOKENS}",
            services=[reactor("127.0.0.1", token_file=TOKENS)],
        ),
    ),
    "token-with-comma": Refused(
        Change(on_first=f"echo {TOKEN},web-1 > {TOKENS} && {PUSH}"),
        names=TOKENS,
        cure=Change(on_first=f"echo {TOKEN} web-1 > {TOKENS} && {PUSH}"),
    ),
    "name-of-loopback": Refused(
        Change(
            on_each="echo 127.0.1.1 events.example >> /etc/hosts",
            services=[reactor("events.example", token_file=TOKENS)],
        ),
        names="listens_on_loopback",
        cure=Change(services=[reactor("127.0.0.1", token_file=TOKENS)]),
    ),
}
"""These follow each other, since a cluster has one Reactor."""

ACCEPTED = {
    "containers": Accepted(
        Change(
            files={"usr/local/bin/docker": SLEEP},
            services=[command("shop", "docker", "run", "--rm", "shop")],
        ),
        fault="containers_not_fenced",
        cure=Change(
            services=[
                command("shop", "docker", "run", "--rm", "shop", accept_unfenced=True) | NO_DATA
            ]
        ),
    ),
    "unit-with-state": Accepted(
        Change(
            files={f"{UNITS}/wiki.service": f"{SLEEPER}StateDirectory=wiki\n"},
            on_each="systemctl daemon-reload",
            services=[unit("wiki", "wiki.service")],
        ),
        fault="unit_data_not_declared",
        cure=Change(services=[unit("wiki", "wiki.service") | NO_DATA]),
    ),
    "public-reactor": Accepted(
        Change(
            on_each="ip address add 11.0.0.9/32 dev lo",
            services=[reactor("0.0.0.0", token_file=TOKENS)],
        ),
        fault="reactor_public_without_tls",
        cure=Change(on_each="ip address delete 11.0.0.9/32 dev lo"),
    ),
    "readable-file": Accepted(
        Change(
            on_each="chmod 644 /etc/nefia/nefia.yaml",
            services=[command("secret", "sleep", "infinity", user="nobody", env={"PASSWORD": "x"})],
        ),
    ),
    "worker-without-stop-timeout": Accepted(
        Change(services=[command("mailer", *WORK, "mail", "--", "grep", "good")]),
        still_works="""nefia queue push --queue mail --wait '"good"'""",
    ),
    "forgotten-dead-task": Accepted(
        Change(
            on_first="""! nefia queue push --queue mail --wait --max-attempts 1 '"bad"' """
            """&& nefia queue push --queue mail --wait '"good"'"""
        ),
    ),
    "period-of-24-hours": Accepted(
        Change(), still_works="nefia queue push --queue mail --period 24h '\"good\"'"
    ),
    "openid-without-recheck": Accepted(
        Change(
            on_each="umask 077; echo secret-of-the-client > /etc/nefia/portal-secret",
            services=[openid_portal()],
        ),
        fault="recheck_undecided",
        cure=Change(services=[openid_portal(recheck="")]),
    ),
    "gateway": Accepted(
        Change(
            on_first="sed -i 's/^    source: .*/&\\n    gateway: true/' /etc/nefia/nefia.yaml "
            f"&& {PUSH}"
        ),
        still_works="grep 1 /proc/sys/net/ipv4/ip_forward",
    ),
    "peers-in-file-and-state": Accepted(
        Change(on_first="nefia tunnel import /etc/wireguard/wg0.conf"),
        still_works="wg show wg0 peers | grep =",
    ),
    "local-data": Accepted(
        Change(
            on_each="install -d -o nobody /var/lib/orders",
            services=[command("orders", *ORDERS, user="nobody")],
        ),
        fault="data_not_declared",
        cure=Change(
            services=[
                command("orders", *ORDERS, user="nobody", accept_local_data=["/var/lib/orders"])
            ],
            on_first=f"{DECLARE_NO_DATA} && {PUSH}",
        ),
        still_works="rm /var/lib/orders/last && sleep 2 && test -e /var/lib/orders/last",
    ),
}
