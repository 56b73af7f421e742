"""The gate before an NFS server, on a real kernel. tests/kernel/test_share_fence.py adds NFS."""

import socket
import sys
import time

import pytest

from nefia.guard.share_fence.gate import NFS_PORT
from nefia.guard.share_fence.protocol import View
from nefia.linux import tcp_sockets
from tests import ROOT
from tests.lab.hosts import Host, Switch, needs_hosts, socket_on
from tests.waiting import until

SERVER, SERVER_V6 = "192.0.2.9", "2001:db8::9"
KEEPER = f"""
import sys, threading, time
from nefia.guard import lock_threads
from nefia.guard.plan import KernelLock
from nefia.guard.share_fence.gate import Gate, Server
from nefia.linux.syscalls import boottime

def on_thread(call):
    lock_threads.submit(KernelLock.NFTABLES, call)
    lock_threads.wait_for(KernelLock.NFTABLES)

def renew():
    gate.renew(boottime() + 60)

def shut():
    gate.silence()
    time.sleep(0.05)

def keep_up():
    gate.keep_up()
    on_thread(lambda: None)

gate = Gate("test")
gate.servers = [Server({SERVER!r}, {NFS_PORT}), Server({SERVER_V6!r}, {NFS_PORT})]
for line in sys.stdin:
    exec(line)
    print("done", flush=True)
"""


class Scene:
    """A client whose gate is open, and a server that shows each TCP segment that arrives."""

    def __init__(self, switch, client, server):
        self.switch = switch
        self.client = client
        self.server = server
        self.port = switch.plug_in(server, f"{SERVER}/24")
        switch.plug_in(client, "192.0.2.1/24")
        server.run("ip", "address", "add", f"{SERVER_V6}/64", "dev", "eth0")
        client.run("ip", "address", "add", "2001:db8::1/64", "dev", "eth0")
        self.keeper = client.start("env", f"PYTHONPATH={ROOT}", sys.executable, "-c", KEEPER)

    def tell(self, line):
        print(line, file=self.keeper.stdin, flush=True)
        assert self.keeper.stdout.readline() == "done\n"

    def make_gate(self):
        self.tell("renew(); on_thread(gate.make)")

    def reaches(self, address=SERVER, port=NFS_PORT):
        """Nobody listens, so a refusal shows that the packet has arrived."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket_on(self.client, family) as probe:
            probe.settimeout(0.3)
            try:
                probe.connect((address, port))
            except ConnectionRefusedError:
                return True
            except TimeoutError:
                return False


@pytest.fixture
def scene():
    with Switch() as switch, Host() as client, Host() as server:
        yield Scene(switch, client, server)


@needs_hosts
@pytest.mark.realtime
class TestOnAKernel:
    @pytest.mark.smoke
    def test_only_nfs_needs_the_lease_also_after_a_firewalls_reload(self, scene):
        scene.make_gate()
        for address in (SERVER, SERVER_V6):
            until(lambda: scene.reaches(address), "the gate is open")  # noqa: B023

        scene.tell("shut()")
        scene.client.run("nft", "flush", "ruleset")
        assert not scene.reaches(SERVER)
        assert not scene.reaches(SERVER_V6)
        until(lambda: scene.reaches(port=22), "other ports are open")

        scene.tell("renew(); keep_up()")
        until(scene.reaches, "the gate is open again")

    def test_it_outlives_its_process_although_the_ruleset_was_flushed(self, scene):
        scene.make_gate()
        scene.tell("shut()")
        scene.client.run("nft", "flush", "ruleset")
        scene.tell("keep_up()")
        scene.keeper.kill()
        scene.keeper.wait()
        assert not scene.reaches()

    @pytest.mark.parametrize("has_egress", [True, False])
    def test_a_packet_that_waits_for_arp_is_stopped_only_at_egress(self, scene, has_egress):
        if not has_egress:
            scene.tell("Gate._egress_chains = lambda *_: ()")
        scene.make_gate()
        scene.switch.set_port(scene.port, "down")
        with socket_on(scene.client) as late:
            late.setblocking(False)
            late.connect_ex((SERVER, NFS_PORT))
            scene.tell("shut()")
            scene.switch.set_port(scene.port, "up")
            until(lambda: scene.reaches(port=22), "ARP is answered")
            time.sleep(0.1)
            has_arrived = late.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0
        assert has_arrived is not has_egress

    def test_a_later_link_is_covered(self, scene):
        scene.tell("Gate._output_chain = lambda *_: ()")
        scene.make_gate()
        scene.client.run("ip", "link", "delete", "eth0")
        scene.switch.plug_in(scene.client, "192.0.2.1/24", "eth7")
        scene.tell("keep_up()")
        until(scene.reaches, "the gate is open")

        scene.tell("shut()")
        assert not scene.reaches()

    def test_a_closed_sockets_queue_is_destroyed(self, scene):
        with socket_on(scene.server) as listener, socket_on(scene.client) as sender:
            listener.bind((SERVER, NFS_PORT))
            listener.listen()
            sender.connect((SERVER, NFS_PORT))
            scene.make_gate()
            scene.tell("shut()")
            sender.send(b"an old write")
            sender.close()
            [connection] = scene.client.call(tcp_sockets.connections_to, SERVER, NFS_PORT)
            scene.client.call(tcp_sockets.destroy, connection)
            scene.tell("on_thread(gate.remove)")
            with listener.accept()[0] as receiver:
                receiver.settimeout(3)
                with pytest.raises(TimeoutError):
                    receiver.recv(100)


@pytest.mark.parametrize(
    ("seen", "supersedes"),
    [
        (View("a", epoch=0, term=5, tenure_term=5), False),
        (View("a", epoch=0, term=9, tenure_term=5), False),
        (View("a", epoch=0, term=0, tenure_term=2), False),
        (View("a", epoch=0, term=9, tenure_term=6), True),
        (View("a", epoch=1, term=9, tenure_term=2), True),
        (View("b", epoch=0, term=1, tenure_term=1), True),
    ],
    ids=["own", "elections", "a replay", "another tenure", "a recovery", "another cluster"],
)
def test_what_dooms_the_writes_of_a_lease(seen, supersedes):
    assert seen.supersedes(View("a", epoch=0, term=5, tenure_term=3)) is supersedes
