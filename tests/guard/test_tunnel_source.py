"""The source address of a tunnel's packets, also where the kernel forbids writing into packets."""

import subprocess
import sys

import pytest

from tests import ROOT
from tests.lab.hosts import needs_hosts

pytestmark = [needs_hosts, pytest.mark.realtime]

HEAD = """
import socket, subprocess, time
from nefia.guard.kinds.wireguard_lease import TunnelLease
from nefia.linux import nftables as nft
from nefia.linux.syscalls import boottime as now
from nefia.guard import lock_threads
from nefia.guard.plan import KernelLock

def sh(line):
    subprocess.run(line, shell=True, check=True)

def refuse_writing(*messages, commit=nft.commit):
    '''Older kernels would accept the rule, in which the checksum's flags are attribute 8.'''
    if nft.number(8, 1) in b"".join(messages):
        raise PermissionError(1, "Operation not permitted")
    commit(*messages)

sh("ip link set lo up && ip link add eth0 type veth peer name far && ip link set eth0 up")
far = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; read x"], stdin=-1, stdout=-1)
far.stdout.readline()
there = f"nsenter --target={far.pid} --net"
sh(f"ip link set far netns {far.pid} && {there} ip link set far up")
sh(f"{there} ip address add 192.0.2.2/24 dev far")
sh(f"{there} ip address add 2001:db8::2/64 dev far nodad")
for n in (1, 10, 11):
    sh(f"ip address add 192.0.2.{n}/24 dev eth0")
    sh(f"ip address add 2001:db8::{n}/64 dev eth0 nodad" + " preferred_lft 0" * (n > 1))

ours, theirs = socket.socketpair(socket.AF_UNIX)
make = "import socket as s; c = s.socket(s.AF_INET6, s.SOCK_DGRAM); "
make += f"s.send_fds(s.socket(fileno={theirs.fileno()}), [b'!'], [c.fileno()])"
subprocess.run([*there.split(), PYTHON, "-c", make], pass_fds=[theirs.fileno()], check=True)
client = socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])
hub = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
for each, port in ((client, 4000), (hub, 51820)):
    each.bind(("::", port))
    each.settimeout(10)
V4, V6 = "::ffff:192.0.2.", "2001:db8::"

def begin(n=10):
    lease = TunnelLease("wg0", 51820, [f"192.0.2.{n}", f"2001:db8::{n}"])
    lease.renew(now() + 60)
    lease.make()
    return lease

def hub_calls_from(n):
    for network in (V4, V6):
        hub.sendto(b"x", (f"{network}2", 4000))
        seen = client.recvfrom(1)[1][:2]
        assert seen == (f"{network}{n}", 51820), seen

def client_calls():
    for network in (V4, V6):
        client.sendto(b"x", (f"{network}10", 51820))
        seen = hub.recvfrom(1)[1][:2]
        assert seen == (f"{network}2", 4000), seen

def firewall(kind, hook, priority, rule):
    chain = f"chain c {{ type {kind} hook {hook} priority {priority}; {rule}; }}"
    sh(f"nft 'table inet {hook} {{ {chain}; }}'")
"""
CASES = {
    "the hub calls first": "begin(); hub_calls_from(10); client_calls(); hub_calls_from(10)",
    "the client calls first": "begin(); client_calls(); hub_calls_from(10); client_calls()",
    "an entry from before the tenure": """
firewall("filter", "input", 0, "ct state invalid drop")
hub_calls_from(1); begin(); hub_calls_from(10)
""",
    "an entry of the last tenure": """
firewall("nat", "postrouting", 100, "ct state invalid drop")
lease = begin(11); hub_calls_from(11); lease.remove(); hub_calls_from(1)
begin(); hub_calls_from(10)
""",
    "notrack": """
firewall("filter", "output", -390, "udp sport 51820 notrack")
firewall("filter", "prerouting", -300, "udp dport 51820 notrack")
begin(); hub_calls_from(10); client_calls()
""",
    "masquerade": """
firewall("nat", "postrouting", 100, "masquerade")
begin(); hub_calls_from(10); client_calls(); hub_calls_from(10)
""",
    "a flush": """
lease = begin(); hub_calls_from(10); sh("nft flush ruleset"); hub_calls_from(1)
lease.renew(now() + 61); lock_threads.wait_for(KernelLock.NFTABLES); hub_calls_from(10)
""",
    "the end of the lease": """
lease = begin(); hub_calls_from(10); lease.silence()
while lease.is_held():
    time.sleep(0.01)
for network in (V4, V6):
    try:
        hub.sendto(b"x", (f"{network}2", 4000))
    except PermissionError:
        continue
    raise AssertionError("the hub still sends")
""",
    "a saved ruleset": "begin(); sh('nft list ruleset | nft --check --file -')",
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("in_container", [False, True], ids=["host", "container"])
def test_packets_leave_from_the_source_of_their_version(case: str, *, in_container: bool) -> None:
    unshare = ["unshare", "--net", *["--map-root-user"] * in_container]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    refusal = "nft.commit = refuse_writing\n" * in_container
    program = f"PYTHON = {sys.executable!r}\n{HEAD}{refusal}{CASES[case]}"
    subprocess.run([*unshare, sys.executable, "-c", program], cwd=ROOT, check=True, timeout=60)
