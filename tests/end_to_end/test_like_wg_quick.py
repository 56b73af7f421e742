"""A tunnel's file does the same to a machine under nefia as under wg-quick, up and down.

hub_files/ has files in the layouts of the common tools. The intended differences, which
docs/reference/tunnel-files.md lists, are each taken out in one place here.
"""

import re
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from difflib import unified_diff
from pathlib import Path

import pytest

from tests.kernel.unit_machine import UnitMachine
from tests.lab.hosts import Host
from tests.lab.idle_clients import needs_vpn
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.site import Site
from tests.lab.tunnels import new_pair
from tests.waiting import IN_GUEST, SLOWDOWN, at_leisure, until

pytestmark = [pytest.mark.netns, needs_vpn]

FILES = sorted(Path(__file__).with_name("hub_files").glob("*.conf"))
MACHINE = """
ip link add eth0 mtu 1460 type veth peer name wire
ip link set wire up
ip link set eth0 up
ip address add 192.0.2.1/24 dev eth0
ip address add 2001:db8::1/64 dev eth0
ip route add default via 192.0.2.254
ip route add 203.0.113.0/24 via 192.0.2.253 mtu 1400
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
"""
"""The link leads nowhere. Its MTUs are unusual, so that a wrong MTU cannot match by chance."""
RESOLVCONF = """#!/bin/sh
for word; do case $word in -a|-d) verb=$word;; *wg0) file=/run/dns-$word;; esac; done
if [ $verb = -a ]; then cat > $file; else rm -f $file; fi
"""
QUESTIONS = {
    "wg": "wg show all dump",
    "links": "ip -oneline link | grep -o 'wg0: .* mtu [0-9]*'",
    "addresses": "ip -oneline address | cut -d' ' -f2- | grep -v fe80::",
    "routes": "ip route show table all | grep -v fe80::",
    "rules": "ip -4 rule; ip -6 rule",
    "firewall": "nft --stateless list ruleset",
    "iptables": "{ iptables-save; ip6tables-save; } | grep -e ^-",
    "sysctl": "grep . /proc/sys/net/ipv4/conf/*/proxy_arp",
    "files": "cat /run/seen /run/dns-*",
}
UNORDERED = ("wg", "routes")


def state_of(host):
    script = "\necho ===\n".join(QUESTIONS.values())
    answers = host.run("sh", "-c", script, check=False).split("===\n")
    state = dict(zip(QUESTIONS, answers, strict=True))
    # Intended: nefia has tables of its own, for the lease.
    state["firewall"] = re.sub(r"(?ms)^table \w+ nefia.*?^}\n", "", state["firewall"])
    state["wg"] = "\n".join(map(settings_in, state["wg"].splitlines()))
    return [
        f"{name}: {line}"
        for name, text in state.items()
        for line in (sorted if name in UNORDERED else list)(text.splitlines())
    ]


def assert_state(host, expected):
    lines = unified_diff(expected, state_of(host), "wg-quick", "nefia", n=0, lineterm="")
    differences = "\n".join(lines)
    assert not differences, differences


def settings_in(line):
    """Return a line of wg's dump without its counters."""
    match line.split("\t"):
        case [_, key, secret, endpoint, networks, _, _, _, keepalive]:
            # Intended: nefia holds a keepalive back until the peer has an endpoint.
            keepalive = "" if endpoint == "(none)" else keepalive
            return f"{key} {secret} {endpoint} {sorted(networks.split(','))} {keepalive}"
    return line


class Twins:
    """Two equal machines: wg-quick runs the tunnel on one, and a single node on the other."""

    def __init__(self, site: Site):
        self._keys = defaultdict(new_pair)
        self.plain = site.add(Host())
        [self.hub] = site.machines
        self.hub.cables[0].remove()
        self._prepare(self.plain)
        self._prepare(self.hub.host)
        self.reset(FILES[0].read_text())
        site.form({"name": "wg0", "kind": "wireguard", "config": "/etc/wireguard/wg0.conf"})
        self.stop()

    def _prepare(self, host):
        programs = "/usr/local/sbin"
        host.shell(
            MACHINE,
            *(f"mount -t tmpfs -o mode=755 none {at}" for at in ("/etc/wireguard", programs)),
        )
        write(host, f"{programs}/resolvconf", RESOLVCONF, 0o755)
        for name in ("hub", "a", "b"):
            write(host, f"/etc/wireguard/{name}.key", self._keys[name].private)

    def reset(self, template):
        """Give both machines the file, and remove whatever an earlier file's hooks left."""
        text = re.sub(
            r"<(private|public) (\w+)>", lambda it: getattr(self._keys[it[2]], it[1]), template
        )
        # Intended: nefia never cuts a hook at "#". Older releases of wg-quick do.
        for host, sign in ((self.plain, r"\x23"), (self.hub.host, "#")):
            write(host, "/etc/wireguard/wg0.conf", text.replace("<hash>", sign))
            host.shell(
                "nft flush ruleset", "ip rule delete priority 456 || true", "rm -f /run/seen"
            )

    def stop(self):
        self.hub.call("service_stop", name="wg0")
        until(lambda: self.service()["state"] == "stopped", "the tunnel has stopped")

    def service(self):
        return self.hub.status()["services"][0]


def write(host, path, text, mode=0o600):
    file = Path(f"/proc/{host.pid}/root{path}")
    file.touch(mode=mode)
    file.write_text(text)


@pytest.fixture(scope="module")
def twins(tmp_path_factory):
    kind = UnitMachine if IN_GUEST else NamespaceMachine
    with Site(tmp_path_factory.mktemp("site"), kind, count=1) as site:
        yield Twins(site)


def under_wg_quick(host):
    host.run("wg-quick", "up", "wg0")
    up = state_of(host)
    host.run("wg-quick", "down", "wg0")
    return up, state_of(host)


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_a_file_does_the_same_as_under_wg_quick(twins, file):
    hub = twins.hub
    twins.reset(file.read_text())
    failures = twins.service()["failures"]
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        expected = threads.submit(under_wg_quick, twins.plain)
        check = threads.submit(hub.cli, "config", "check")
        stack.callback(twins.stop)
        hub.call("service_start", name="wg0")
        until(lambda: twins.service()["state"] not in ("stopped", "starting"), "it has started")
        assert hub.runs_services(), hub.log_text[-3000:]
        assert twins.service()["failures"] == failures, re.findall(".*_failed.*", hub.log_text)
        up, down = expected.result()
        assert any(line.startswith("wg: wg0") for line in up)
        assert_state(hub.host, up)
        # A reload corrects the peers, as the daemon does by itself every few seconds.
        hub.call("service_reload", name="wg0")
        assert_state(hub.host, up)
        assert hub.status().get("warning") is None
        assert check.result().returncode == 0, check.result().stderr
    with suppress(AssertionError):  # The comparison below says what differs.
        at_leisure(lambda: state_of(hub.host) == down, "PostDown has run", 3 * SLOWDOWN)
    assert_state(hub.host, down)
