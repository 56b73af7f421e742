"""The lease in nftables: its rules, who can renew it and until when, and its restoration."""

import re
import sys
from collections.abc import Iterator

import pytest

from nefia.linux.nftables import table_name
from tests import ROOT
from tests.lab.hosts import Host, needs_hosts

pytestmark = pytest.mark.realtime

PORT = 51820
HEAD = f"""
import os, re, socket, subprocess, time
from nefia.guard import lock_threads
from nefia.guard.kinds import kernel_lease
from nefia.guard.kinds.wireguard_lease import TunnelLease
from nefia.linux import nftables as nft
from nefia.linux.syscalls import boottime as now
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
    lock_threads.wait_for(KernelLock.NFTABLES)
    return end

def silence():
    lease.silence()
    time.sleep(0.03)

def before(owner, name, act):
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments: (act(*arguments), original(*arguments))[1])

lease = TunnelLease("wg0", {PORT})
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


KEY, BODY = "meta mark & 0x00000000", "@nh,224,32"
RULES = f"""\
type filter hook output priority -2000000000; policy accept;
meta mark != 0x01010101 accept
oif != "lo" accept
{BODY} 0x0 add @tickets {{ ip daddr timeout 20ms }} drop
ip daddr != @tickets drop
{BODY} >= 0xa add @lease {{ {KEY} timeout 1s40ms }}
%(timeouts)s
drop
type filter hook input priority raw; policy accept;
udp dport 51820 {KEY} != @lease drop
type filter hook output priority raw; policy accept;
udp sport 51820 {KEY} != @lease drop
"""


def update(ms: int) -> str:
    timeout = {1000: "1s", 1020: "1s20ms", 1040: "1s40ms"}.get(ms, f"{ms}ms")
    return f" {BODY} >= {ms:#x} update @lease {{ {KEY} timeout {timeout} }}"


TIMEOUTS = "\n".join(
    f"{BODY} < {below:#x}" + "".join(map(update, timeouts))
    for below, timeouts in (
        (420, (10, 100, 200, 280, 340, 360, 380, 400)),
        *((first + 160, range(first, first + 160, 20)) for first in (420, 580, 740)),
        (2**32 - 1, range(900, 1060, 20)),
    )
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
    made = f"lease = TunnelLease('wg0', {PORT}, {[source] if source else []})\nlease.renew(0.5)\n"
    fixed = "os.urandom = lambda count: b'\\1' * count\nkernel_lease.boottime = lambda: 0\n"
    perform(host, fixed + made + "lease.make()\n" * 2)
    chains = host.run("nft", "list", "ruleset").partition("chain renewal {")[2]
    chains = re.sub("timeout (8|12)ms", "timeout 10ms", chains)  # The kernel lists whole ticks.
    lines = [line.strip() for line in chains.splitlines() if line.startswith("\t\t")]
    assert lines == (RULES % {"timeouts": TIMEOUTS} + more).splitlines()


@needs_hosts
@pytest.mark.parametrize("interface", ["a=b+c", "a-b.c", "a_b"])
def test_nft_can_say_every_name(host: Host, interface: str) -> None:
    perform(host, f"TunnelLease({interface!r}, {PORT}).make()")
    host.run("nft", "delete", "table", "inet", table_name(interface))


@needs_hosts
def test_a_saved_ruleset_loads_although_a_renewal_has_prolonged_the_element(host: Host) -> None:
    program = """
silence(); renew(10); renew(60)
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


TIMEOUT_OF = """
kernel_lease.boottime = lambda: 0
update = nft.update_in_set
nft.update_in_set = lambda *arguments: nft.expression("counter") + update(*arguments)

def timeout_of(seconds):
    def counts():
        return re.findall(r">= (\\w+) counter packets (\\d+)", sh("nft list ruleset"))
    before, lease._end = counts(), seconds
    while not (used := set(counts()) - set(before)):
        lease._renew_patiently()
    return max(int(timeout, 0) for timeout, _ in used)
"""
"""The guard's clock stands still, and each statement that sets a timeout counts its packets."""


@needs_hosts
@pytest.mark.parametrize(
    ("lease", "early", "lefts"),
    [
        (800, 20, (799, 781, 700, 649, 549, 361)),
        (500, 20, (499, 421, 349)),
        (200, 5, (199, 151, 101)),
        (50, 2, (49, 37, 23)),
        (20, 5, (19, 14, 11)),
    ],
)
def test_the_timeout_is_rounded_down_by_less_than_a_step(
    host: Host, lease: int, early: int, lefts: tuple[int, ...]
) -> None:
    program = f"""
lease.renew({lease / 1000}); lease.make()
print(*(timeout_of(left / 1000) for left in {lefts}), kernel_lease._ticket_ms(lease._longest_ms))
"""
    *timeouts, ticket = map(int, perform(host, TIMEOUT_OF + program).split())
    assert ticket == 20
    for left, timeout in zip(lefts, timeouts, strict=True):
        assert left - early <= timeout <= left


@needs_hosts
@pytest.mark.parametrize("seconds", [1.5, 3, 59.9, 120])
def test_a_longer_ticket_is_taken_off_the_timeout(host: Host, seconds: float) -> None:
    program = f"""
lease.renew({seconds}); lease.make()
print(timeout_of({seconds}), kernel_lease._ticket_ms(lease._longest_ms))
"""
    timeout, ticket = map(int, perform(host, TIMEOUT_OF + program).split())
    assert 20 < ticket <= seconds * 1000 / 20
    assert seconds * 1000 - 2 * ticket < timeout <= seconds * 1000 - ticket + 20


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
@pytest.mark.parametrize("end", ["lease.silence()", "renew(-1)", "renew(0.005)"])
def test_it_ends_within_a_tick(host: Host, end: str) -> None:
    program = f"print(passes())\n{end}\ntime.sleep(0.02)\nprint(passes())"
    assert perform(host, MADE + program) == "True\nFalse"


@needs_hosts
@pytest.mark.parametrize(
    "expires",
    [
        "time.sleep(max(0, end + 0.02 - now()))",
        "before(lease, '_send', lambda _table, _ticket, body: body and time.sleep(0.32))",
    ],
    ids=["before", "meanwhile"],
)
def test_silencing_revives_no_lease_that_has_expired(host: Host, expires: str) -> None:
    """The shortest timeout is made long enough to be seen."""
    program = f"""
update = nft.update_in_set
nft.update_in_set = lambda name, ms: update(name, 60_000 if ms == 10 else ms)
lease.make()
lease._end = end = now() + 0.3  # A slow renewal would use the shortest timeout too.
{expires}
lease.silence()
print(passes())
"""
    assert perform(host, program) == "False"


@needs_hosts
def test_a_repeated_fence_does_not_prolong_it(host: Host) -> None:
    program = """
lease.silence()
until = now() + 0.02
while now() < until:
    lease.silence()
print(passes())
"""
    assert perform(host, MADE + program) == "False"


@needs_hosts
def test_a_lease_of_25_ms_lets_packets_pass(host: Host) -> None:
    """A busy machine makes some renewals late."""
    program = "lease.make(); print(any(renew(0.025) and passes() for _ in range(100)))"
    assert perform(host, program) == "True"


OLD_KERNEL = """
import errno
from nefia.linux import netlink

def request(self, content, request=netlink.Netlink.request):
    is_get_element = content[4:8] == nft.message(10 << 8 | 13, 0)[4:8]
    deletes = nft.number(3, 2) + nft.number(4, nft.REGISTER) in content
    is_dynamic = nft.number(3, 0x30) in content
    if is_get_element or deletes or is_dynamic:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")
    return request(self, content)

netlink.Netlink.request = request
socket.socket.sendmsg = lambda self, parts, _, *more: self.sendto(b"".join(parts), *more)
"""
"""Linux 4.14 finds no single element, deletes none for a packet, looks up nothing in a set with the
flag dynamic, and ignores the mark in a control message of UDP."""


@needs_hosts
def test_it_works_on_an_old_kernel(host: Host) -> None:
    program = """
print(passes(), lease._table.has_element("tickets", bytes(4)))
silence()
print(passes())
"""
    assert perform(host, OLD_KERNEL + MADE + program) == "True False\nFalse"


@needs_hosts
@pytest.mark.parametrize("seconds", [0.35, 0.5, 0.7, 1.5, 3])
def test_a_table_made_just_before_a_renewal_is_not_replaced(host: Host, seconds: float) -> None:
    program = f"""
kernel_lease.boottime = lambda: 0
lease.renew(0.8 * {seconds}); lease.make()
first = nft.generation()
lease.renew({seconds}); lock_threads.wait_for(KernelLock.NFTABLES)
print(nft.generation() - first)
"""
    assert perform(host, program) == "0"


@needs_hosts
def test_a_lease_that_is_too_short_for_any_timeout_is_a_failure(host: Host) -> None:
    program = (
        "kernel_lease.FAIL_AFTER_SECONDS = 0; lease.make(); renew(0.009); print(lease.status())"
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
silence()
before(lease, "_send", lambda _table, _ticket, body: body and time.sleep({stall} * 0.32))
renew(8)
print(passes())
"""
    assert perform(host, "lease.renew(now() + 8); lease.make()" + program) == str(passes)


@needs_hosts
def test_packets_that_the_kernel_has_deferred_renew_nothing(host: Host) -> None:
    """A busy kernel queues ARP frames. The ticket would then be as late as its renewal."""
    program = """
silence()
send, queue = lease._send, []
lease._send = lambda *arguments: queue.append(arguments)
renew(60)
for arguments in queue:
    send(*arguments)
print(bool(queue), passes())
"""
    assert perform(host, MADE + program) == "True False"


STRANGER = """
silence()
def attempt(mark):
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for body in (0, 60000):
            try:
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark or 0)
                sender.sendto(body.to_bytes(4), (target, 9))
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
        (f"[mark] = TunnelLease('wg0', {PORT})._marks.values()", False),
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
TunnelLease("wg0", {PORT}).make(); sh("{SAVE}")
{MADE}
renew(60); sh({damage!r}); renew(60)
print(passes(), lease.status())
silence()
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
