"""The lease in nftables: the messages sent, and a set element that lasts while it is renewed."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from nefia.guard.kinds.wireguard_lease import LeaseMessages
from nefia.guard.linux.nftables import table_name
from tests import ROOT
from tests.hosts import Host, needs_hosts

PORT = 51820
BATCH_BYTES = 20
"""The size of the message that begins a batch, and of the one that ends it."""
HEAD = f"""
import time
from nefia.guard.linux.syscalls import boottime as now
from nefia.guard.kinds.wireguard_lease import KernelLease
lease = KernelLease("wg0", {PORT}, None)
lease.make()
"""


@pytest.fixture
def host() -> Iterator[Host]:
    with Host() as made:
        yield made


def element(host: Host) -> dict[str, Any] | None:
    """Return the set's element, with `timeout` and `expires` in whole seconds."""
    answer = json.loads(host.run("nft", "-j", "list", "set", "inet", "nefia_wg0", "lease"))
    [found] = [each["set"] for each in answer["nftables"] if "set" in each]
    elements = [each["elem"] for each in found.get("elem", [])]
    assert len(elements) <= 1
    assert all(each["val"] == PORT for each in elements)
    return elements[0] if elements else None


def tables(host: Host) -> str:
    return host.run("nft", "list", "tables")


def perform(host: Host, program: str) -> str:
    """Run the program with this tree's nefia: entering a host changes the directory."""
    return host.run("env", f"PYTHONPATH={ROOT}", sys.executable, "-c", HEAD + program)


@pytest.mark.parametrize(
    ("interface", "name"),
    [("wg0", "nefia_wg0"), ("a=b+c", "nefia_a_b_c"), ("a-b.c", "nefia_a-b.c")],
)
def test_the_table_has_a_name_that_nft_allows(interface: str, name: str) -> None:
    assert table_name(interface) == name


IN_NFTS_WORDS = """\
table inet nefia_wg0 {
	set lease {
		type inet_service
		flags timeout
	}

	chain incoming {
		type filter hook input priority raw; policy accept;
		udp dport 51820 udp dport != @lease drop
	}

	chain outgoing {
		type filter hook output priority raw; policy accept;
		udp sport 51820 udp sport != @lease drop%s
	}
}
"""
SOURCE_RULES = """
		udp sport 51820 %(ip)s saddr set %(source)s
	}

	chain source {
		type nat hook postrouting priority -199; policy accept;
		udp sport 51820 %(ip)s saddr %(source)s snat %(ip)s to %(source)s"""


@needs_hosts
@pytest.mark.parametrize(
    ("source", "rule"),
    [
        (None, ""),
        ("192.0.2.10", SOURCE_RULES % {"ip": "ip", "source": "192.0.2.10"}),
        ("2001:db8::10", SOURCE_RULES % {"ip": "ip6", "source": "2001:db8::10"}),
    ],
)
def test_nft_reads_back_the_intended_rules(host: Host, source: str | None, rule: str) -> None:
    """That also holds when it replaces an old table."""
    program = f"lease = KernelLease('wg0', {PORT}, {source!r})\nlease.make()\nlease.make()"
    perform(host, program)
    assert host.run("nft", "list", "ruleset") == IN_NFTS_WORDS % rule


@needs_hosts
@pytest.mark.parametrize("interface", ["a=b+c", "a-b.c", "a_b"])
def test_nft_can_say_every_name(host: Host, interface: str) -> None:
    perform(host, f"KernelLease({interface!r}, {PORT}, None).make()")
    host.run("nft", "delete", "table", "inet", table_name(interface))


def test_a_renewal_empties_the_set_first() -> None:
    """Before Linux 6.12, a second add alone keeps the old expiry. This kernel may not show that."""
    messages = LeaseMessages("wg0", PORT, None)
    assert messages.silence[BATCH_BYTES:-BATCH_BYTES] in messages.renew(1)


@needs_hosts
def test_a_renewal_prolongs(host: Host) -> None:
    perform(host, "lease.renew(now() + 3)\nlease.renew(now() + 1000)\nassert lease.is_held")
    found = element(host)
    assert found
    assert found["timeout"] == 999
    assert found["expires"] >= 990


@needs_hosts
def test_a_renewal_may_also_shorten(host: Host) -> None:
    perform(host, "lease.renew(now() + 1000)\nlease.renew(now() + 10)")
    found = element(host)
    assert found
    assert found["expires"] < 10


@needs_hosts
@pytest.mark.parametrize("end", ["lease.silence()", "lease.renew(now() - 1)", "lease.renew(now())"])
def test_it_ends_at_once(host: Host, end: str) -> None:
    perform(host, "lease.renew(now() + 1000)")
    assert element(host)
    perform(host, end)
    assert element(host) is None


@needs_hosts
def test_it_ends_by_itself(host: Host) -> None:
    program = "lease.renew(now() + 0.2)\ntime.sleep(0.1)\nprint(lease.is_held)\ntime.sleep(0.15)"
    assert perform(host, program) == "True\n"
    assert element(host) is None


@needs_hosts
@pytest.mark.parametrize(("stopped", "timeout"), [(1001, None), (600, 399)])
def test_a_stop_between_the_look_at_the_clock_and_the_message_gains_nothing(
    host: Host, stopped: int, timeout: int | None
) -> None:
    """The message would otherwise prolong the lease by the stop, which may exceed the budget."""
    late = f"""
from nefia.guard.linux import nftables
times = iter([0])
nftables.boottime = lambda: next(times, {stopped})
lease.renew(1000)
"""
    perform(host, late)
    assert (element(host) or {}).get("timeout") == timeout


@needs_hosts
def test_a_guard_that_is_always_slow_shortens_the_lease_and_keeps_it(host: Host) -> None:
    slow = """
import itertools
from nefia.guard.linux import nftables
nftables.boottime = itertools.count(0, 10).__next__
lease.renew(1000)
print(nftables.boottime() - 10)
"""
    arrival = int(perform(host, slow))
    found = element(host)
    assert found
    assert 980 <= arrival + found["timeout"] <= 1000


@needs_hosts
def test_no_timeout_is_shorter_than_a_tick(host: Host) -> None:
    """Older kernels round it down to none, and keep the element. This kernel may not show that."""
    program = """
from nefia.guard.linux import nftables
nftables.boottime, sent = lambda: 0, []
lease._netlink.request = sent.append
lease.renew(0.009)
assert sent == [lease.messages.silence]
"""
    perform(host, program)


@needs_hosts
def test_a_lease_from_before_the_table_is_applied(host: Host) -> None:
    program = "lease.remove()\nlease.renew(now() + 1000)\nprint(lease.is_held)\n"
    assert perform(host, program) == "False\n"
    assert tables(host) == ""
    assert perform(host, program + "lease.make()\nprint(lease.is_held)") == "False\nTrue\n"
    assert element(host)


@needs_hosts
def test_a_flushed_ruleset_is_restored_by_the_next_renewal(host: Host) -> None:
    """Reloading a firewall begins with such a flush."""
    flush = "import subprocess\nsubprocess.run(['nft', 'flush', 'ruleset'], check=True)\n"
    perform(host, f"lease.renew(now() + 5)\n{flush}lease.renew(now() + 5)\nassert lease.is_held")
    assert element(host)
    assert "drop" in host.run("nft", "list", "ruleset")


@needs_hosts
def test_the_table_goes(host: Host) -> None:
    host.run("nft", "add table inet theirs")
    perform(host, "lease.renew(now() + 5)\nlease.remove()\nlease.remove()\nlease.silence()")
    assert tables(host) == "table inet theirs\n"


@needs_hosts
@pytest.mark.parametrize("flushes", [False, True])
def test_a_new_table_has_its_lease_from_the_first_moment(host: Host, flushes: bool) -> None:
    """A table without it drops packets, and a lost WireGuard handshake is retried only after 5 s.

    The table of the virtual IPs is replaced whenever an address service starts or stops.
    """
    program = f"""
import socket, subprocess
subprocess.run("ip link set lo up".split(), check=True)
lease.renew(now() + 1000)
request = lease._netlink.request
def request_and_send(content):
    request(content)
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.bind(("127.0.0.1", {PORT}))
        sender.sendto(b"", ("127.0.0.1", 9))  # It raises PermissionError if a rule drops it.
lease._netlink.request = request_and_send
if {flushes}:
    subprocess.run("nft flush ruleset".split(), check=True)
    lease.renew(now() + 1000)
else:
    lease.make()
print(lease.is_held)
"""
    assert perform(host, program) == "True\n"
