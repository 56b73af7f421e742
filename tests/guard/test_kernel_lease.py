"""The lease in nftables: its rules, who can renew it and until when, and its restoration."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest

from nefia.guard.linux.nftables import table_name
from tests import ROOT
from tests.hosts import Host, needs_hosts

PORT = 51820
HEAD = f"""
import os, socket, subprocess, time
from nefia.guard import workers
from nefia.guard.kinds import kernel_lease
from nefia.guard.kinds.wireguard_lease import TunnelLease
from nefia.guard.linux import nftables as nft
from nefia.guard.linux.syscalls import boottime as now
from nefia.guard.plan import KernelLock

def sh(line):
    return subprocess.run(line, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout

def passes():
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.bind(("127.0.0.1", {PORT}))
        try:
            return sender.sendto(b"x", ("127.0.0.1", 7)) == 1
        except PermissionError:
            return False

def renew(seconds):
    lease.renew(end := now() + seconds)
    workers.wait_for(KernelLock.NFTABLES)
    return end

def before(owner, name, act):
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments: (act(*arguments), original(*arguments))[1])

lease = TunnelLease("wg0", {PORT}, None)
"""
MADE = "lease.renew(now() + 60); lease.make()\n"


@pytest.fixture
def host() -> Iterator[Host]:
    with Host() as made:
        yield made


def perform(host: Host, program: str) -> str:
    """Run the program with this tree's nefia: entering a host changes the directory."""
    return host.run("env", f"PYTHONPATH={ROOT}", sys.executable, "-c", HEAD + program).strip()


@pytest.mark.parametrize(
    ("interface", "name"),
    [("wg0", "nefia_wg0"), ("a=b+c", "nefia_a_b_c"), ("a-b.c", "nefia_a-b.c")],
)
def test_the_table_has_a_name_that_nft_allows(interface: str, name: str) -> None:
    assert table_name(interface) == name


KEY = "meta mark & 0x00000000"
RULES = f"""\
type filter hook output priority -2000000000; policy accept;
meta mark != 0x01010101 accept
oif != "lo" accept
@nh,224,32 0x0 add @tickets {{ ip daddr timeout 20ms }} drop
@nh,224,32 < 0x14 delete @lease {{ {KEY} }} drop
ip daddr != @tickets drop
add @lease {{ {KEY} timeout 640ms }}
%(timeouts)s
type filter hook input priority raw; policy accept;
udp dport 51820 {KEY} != @lease drop
type filter hook output priority raw; policy accept;
udp sport 51820 {KEY} != @lease drop
"""
TIMEOUTS = "\n".join(
    f"@nh,224,32 >= {ms:#x} update @lease {{ {KEY} timeout {ms}ms }} drop"
    for ms in range(640, 0, -20)
)
SOURCE_RULES = """\
udp sport 51820 %(ip)s saddr set %(source)s
type nat hook postrouting priority -199; policy accept;
udp sport 51820 %(ip)s saddr %(source)s snat %(ip)s to %(source)s
"""


@needs_hosts
@pytest.mark.parametrize(
    ("source", "more"),
    [
        (None, ""),
        ("192.0.2.10", SOURCE_RULES % {"ip": "ip", "source": "192.0.2.10"}),
        ("2001:db8::10", SOURCE_RULES % {"ip": "ip6", "source": "2001:db8::10"}),
    ],
    ids=["no source", "IPv4", "IPv6"],
)
def test_nft_reads_back_the_intended_rules(host: Host, source: str | None, more: str) -> None:
    """That also holds when it replaces an old table."""
    made = f"lease = TunnelLease('wg0', {PORT}, {source!r})\nlease.renew(0.5)\n"
    fixed = "os.urandom = lambda count: b'\\1' * count\nkernel_lease.boottime = lambda: 0\n"
    perform(host, fixed + made + "lease.make()\n" * 2)
    chains = host.run("nft", "list", "ruleset").partition("chain renewal {")[2]
    lines = [line.strip() for line in chains.splitlines() if line.startswith("\t\t")]
    assert lines == (RULES % {"timeouts": TIMEOUTS} + more).splitlines()


@needs_hosts
@pytest.mark.parametrize("interface", ["a=b+c", "a-b.c", "a_b"])
def test_nft_can_say_every_name(host: Host, interface: str) -> None:
    perform(host, f"TunnelLease({interface!r}, {PORT}, None).make()")
    host.run("nft", "delete", "table", "inet", table_name(interface))


@needs_hosts
def test_a_saved_ruleset_loads_although_a_renewal_has_prolonged_the_element(host: Host) -> None:
    program = """
lease.silence(); renew(10); renew(60)
sh("(echo flush ruleset; nft list ruleset) > /run/saved; nft -f /run/saved")
print(passes())
"""
    assert perform(host, MADE + program) == "True"


@needs_hosts
def test_renewals_make_no_commit(host: Host) -> None:
    program = """
first = nft.generation()
for _ in range(100):
    lease.silence()
    renew(60)
    assert passes()
print(nft.generation() - first, lease.status())
"""
    assert perform(host, MADE + program) == "0 {'lease_in_kernel': True}"


@needs_hosts
@pytest.mark.parametrize("seconds", [0.05, 0.2, 0.333, 0.5, 0.645, 3, 59.9, 120])
def test_the_timeout_is_rounded_down_by_less_than_a_step(host: Host, seconds: float) -> None:
    """The guard's clock stands still, and the rules that set a timeout count their packets."""
    program = f"""
kernel_lease.boottime = lambda: 0
update = nft.update_in_set
nft.update_in_set = lambda *arguments: nft.expression("counter") + update(*arguments)
lease.renew({seconds}); lease.make()
while not (used := [each for each in sh("nft list ruleset").splitlines() if "packets 1 " in each]):
    lease._renew_patiently()
[rule] = used
print(int(rule.split()[2], 16), kernel_lease._ticket_ms(lease._step_ms))
"""
    timeout, ticket = map(int, perform(host, program).split())
    assert ticket == 20 or 20 < ticket <= seconds * 1000 / 12
    assert seconds * 1000 - 2 * ticket < timeout <= seconds * 1000 - ticket


@needs_hosts
def test_it_ends_by_itself(host: Host) -> None:
    program = """
lease.make()
until = now() + 30
while not passes() and now() < until:
    end = renew(0.3)
time.sleep(max(0, end + 0.02 - now()))
print(now() < until, passes())
"""
    assert perform(host, program) == "True False"


@needs_hosts
@pytest.mark.parametrize("end", ["lease.silence()", "renew(-1)", "renew(0.025)"])
def test_it_ends_at_once(host: Host, end: str) -> None:
    assert perform(host, f"{MADE}print(passes())\n{end}\nprint(passes())") == "True\nFalse"


@needs_hosts
@pytest.mark.parametrize("seconds", [0.35, 0.5, 0.7, 1.5, 3])
def test_a_table_made_just_before_a_renewal_is_not_replaced(host: Host, seconds: float) -> None:
    program = f"""
kernel_lease.boottime = lambda: 0
lease.renew(0.8 * {seconds}); lease.make()
first = nft.generation()
lease.renew({seconds}); workers.wait_for(KernelLock.NFTABLES)
print(nft.generation() - first)
"""
    assert perform(host, program) == "0"


@needs_hosts
def test_a_lease_that_is_too_short_for_any_timeout_is_a_failure(host: Host) -> None:
    program = (
        "kernel_lease.FAIL_AFTER_SECONDS = 0; lease.make(); renew(0.025); print(lease.status())"
    )
    assert "raise leader_lease" in perform(host, program)


@needs_hosts
def test_a_longer_lease_gets_longer_timeouts(host: Host) -> None:
    assert perform(host, "lease.make(); renew(60); time.sleep(0.5); print(passes())") == "True"


@needs_hosts
@pytest.mark.parametrize(("stall", "passes"), [(0, True), (1.1, False)])
def test_the_kernel_refuses_a_renewal_that_is_late(host: Host, stall: float, passes: bool) -> None:
    """The guard stalls between reading the clock and sending. It might not live to correct that.

    The stall is given in lives of a ticket, which is 320 ms for this lease.
    """
    program = f"""
lease.silence()
before(lease, "_send", lambda _table, _ticket, body: body and time.sleep({stall} * 0.32))
renew(8)
print(passes())
"""
    assert perform(host, "lease.renew(now() + 8); lease.make()" + program) == str(passes)


@needs_hosts
def test_packets_that_the_kernel_has_deferred_renew_nothing(host: Host) -> None:
    """A busy kernel queues ARP frames. The ticket would then be as late as its renewal."""
    program = """
lease.silence()
send, queue = lease._send, []
lease._send = lambda *arguments: queue.append(arguments)
renew(60)
for arguments in queue:
    send(*arguments)
print(bool(queue), passes())
"""
    assert perform(host, MADE + program) == "True False"


STRANGER = """
lease.silence()
def attempt(mark):
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for body in (0, 60000):
            try:
                marked = [(socket.SOL_SOCKET, socket.SO_MARK, mark)] if mark else []
                sender.sendmsg([body.to_bytes(4)], marked, 0, (target, 9))
            except PermissionError:
                pass
target, mark = "127.1.0.77", lease._marks[lease._table]
%s
for _ in range(5):
    attempt(mark)
print(passes())
"""


@needs_hosts
@pytest.mark.parametrize(
    ("who", "renews"),
    [
        ("", True),
        ("mark = None", False),
        ("os.setuid(65534)", False),
        (f"[mark] = TunnelLease('wg0', {PORT}, None)._marks.values()", False),
        (
            "sh('ip link add v up type bridge; ip address add 192.0.2.1/24 dev v')\n"
            "target = '192.0.2.2'",
            False,
        ),
    ],
    ids=["the guard", "unmarked", "a user who knows the mark", "another tenure", "not on lo"],
)
def test_who_can_renew(host: Host, who: str, renews: bool) -> None:
    assert perform(host, MADE + STRANGER % who) == str(renews)


@needs_hosts
def test_a_lease_from_before_the_table_is_applied(host: Host) -> None:
    program = "renew(60)\nprint(lease.status(), sh('nft list tables'), end='')\nlease.make()\n"
    assert perform(host, program + "print(passes())") == "{'lease_in_kernel': False} True"


SAVE = "nft list ruleset > /run/saved"
DAMAGES = {
    "flushed": "nft flush ruleset",
    "emptied": "nft flush table inet nefia_wg0",
    "a chain is emptied": "nft flush chain inet nefia_wg0 outgoing",
    "dormant": "nft 'add table inet nefia_wg0 { flags dormant; }'",
    "an earlier tenure's copy": "nft flush ruleset; nft -f /run/saved",
    "an altered copy": f"{SAVE}; nft flush ruleset; sed s/{PORT}/1/ /run/saved | nft -f -",
}


@needs_hosts
@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES.keys())
def test_the_next_renewal_restores_the_table(host: Host, damage: str) -> None:
    program = f"""
TunnelLease("wg0", {PORT}, None).make(); sh("{SAVE}")
{MADE}
renew(60); sh({damage!r}); renew(60)
print(passes(), lease.status())
lease.silence()
print(passes())
"""
    assert perform(host, program) == "True {'lease_in_kernel': True}\nFalse"


@needs_hosts
def test_another_programs_commit_causes_none(host: Host) -> None:
    """Two clusters on one machine would otherwise answer each other's commits for ever."""
    program = """
sh("nft add table inet theirs; nft add rule inet nefia_wg0 incoming counter")
first = nft.generation()
renew(60)
print(nft.generation() - first)
"""
    assert perform(host, MADE + program) == "0"


@needs_hosts
def test_a_table_whose_commit_is_late_starts_expired(host: Host) -> None:
    program = """
sh("nft flush ruleset")
kernel_lease.RESTORE_SECONDS = 0.1
before(nft, "commit", lambda *_: (time.sleep(0.5), print(lease.status())))
lease._renew_patiently = set  # The guard freezes once the commit has returned.
renew(0.5)
print(passes())
"""
    assert perform(host, MADE + program) == "{'lease_in_kernel': False}\nFalse"


@needs_hosts
def test_the_table_goes(host: Host) -> None:
    host.run("nft", "add table inet theirs")
    perform(host, MADE + "lease.remove()\nlease.remove()\nrenew(60)\nlease.silence()")
    assert host.run("nft", "list", "tables") == "table inet theirs\n"


@needs_hosts
def test_lo_is_brought_up(host: Host) -> None:
    assert perform(host, f"sh('ip link set lo down')\n{MADE}print(passes())") == "True"


def firewall(priority: int) -> str:
    chain = f"chain c {{ type filter hook output priority {priority}; udp dport 9 drop; }}"
    return f"sh('nft \"table inet theirs {{ {chain}; }}\"')\n"


@needs_hosts
def test_a_slow_guard_keeps_its_table(host: Host) -> None:
    """Without it, a moment of overload would leave the service unfenced for the whole tenure."""
    program = """
before(nft.Table, "has_element", lambda *_: time.sleep(0.03))
lease.renew(now() + 0.5); lease.make()
print(passes(), lease.status())
"""
    assert perform(host, program) == "False {'lease_in_kernel': True}"


@needs_hosts
def test_a_firewall_does_not_see_the_renewals(host: Host) -> None:
    assert perform(host, f"{firewall(-10_000)}{MADE}print(passes())") == "True"


@needs_hosts
def test_a_table_that_cannot_be_renewed_does_not_silence_the_service_for_good(host: Host) -> None:
    """The service fails, and its next start does without the table."""
    program = f"""
{firewall(-2_000_000_001)}
kernel_lease.FAIL_AFTER_SECONDS = 0
renew(60)
print(lease.status()["failure"])
try:
    lease.make()
except OSError as error:
    print(error)
print(passes(), lease.status())
"""
    failure, error, last = perform(host, MADE + program).splitlines()
    assert failure == error
    assert "do not filter lo before nefia does" in error
    assert last == "True {'lease_in_kernel': False}"
