"""Meshes over TLS on real sockets: node identities, and replacing certificates while running."""

import gc
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
import trio.testing

from nefia.base.errors import PeerUnreachable, TLSFailed
from nefia.base.streams import TcpNetwork, certificate_of
from nefia.net.acceptor import Acceptor
from nefia.net.handshake import Hello, KeyRevoked, Welcome
from nefia.net.trust import Trust
from nefia.raft.configuration import RevokedKey
from nefia.tls.connection import TlsObject
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import TlsFiles
from nefia.tls.network import TlsNetwork, prepare
from tests.net.net_driver import LANES, NET, Node, connect, small
from tests.processes import free_ports
from tests.tls.certificates import bake, signer, write
from tests.waiting import eventually

pytestmark = pytest.mark.slow

Make = Callable[..., Node]


@pytest.fixture
def make(tmp_path: Path) -> Make:
    def node(name: str, *, certificate_of: str = "", recipe: str = "both") -> Node:
        files = write(tmp_path / name, bake(recipe, certificate_of or name))
        network = TlsNetwork(TcpNetwork(10.0), prepare(load_credentials(files)))
        return Node(name, network, address=f"127.0.0.1:{free_ports(1)[0]}")

    return node


async def start(nursery: trio.Nursery, *nodes: Node) -> None:
    for node in nodes:
        node.knows(*nodes)
        await nursery.start(node.run)


async def load_files(node: Node, files: TlsFiles) -> int:
    """Give `node` other certificates, and return how many connections that has closed."""
    assert isinstance(node.network, TlsNetwork)
    return await node.network.replace(prepare(load_credentials(files)))


async def test_messages_pass(make: Make, nursery: trio.Nursery) -> None:
    one, two = make("one"), make("two", recipe="any")
    await connect(nursery, one, two)
    assert one.mesh.send(small("one", "two"))
    await eventually(lambda: two.events.messages)
    assert (await one.ask("two", b"x")) == b"answer to x"
    nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_a_closed_connection_is_freed_without_the_cycle_collector(
    make: Make, nursery: trio.Nursery
) -> None:
    """The daemon seldom runs the collector, and probes each peer four times a minute."""

    def streams() -> int:
        return sum(type(each) is TlsObject for each in gc.get_objects())

    one, two = make("one"), make("two")
    await connect(nursery, one, two)
    gc.collect()
    gc.disable()
    try:
        before = streams()
        for _ in range(3):
            await one.mesh.probe(two.address, "two", 5.0)
        # The loop that accepts connections still holds the newest.
        await eventually(lambda: streams() <= before + 1, seconds=10)
    finally:
        gc.enable()
    nursery.cancel_scope.cancel()


async def test_no_member_speaks_in_anothers_name(make: Make, nursery: trio.Nursery) -> None:
    """A node with the certificate of `three`, signed by the same CA, calls itself `two`."""
    one, two = make("one"), make("two", certificate_of="three")
    await start(nursery, one, two)
    await eventually(lambda: one.events.reported("peer_refused"))
    [told] = one.events.reported("peer_refused")
    assert told["reason"] == "the certificate presented as two is for three"
    with pytest.raises(TLSFailed, match="is for three"):
        await one.mesh.probe(two.address, "two", 5.0)
    with pytest.raises(TLSFailed, match="is for three"):
        await two.mesh.probe(one.address, "one", 5.0)
    assert not one.mesh.send(small("one", "two"))
    assert one.events.messages == two.events.messages == []
    assert one.events.met == two.events.met == []
    nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_the_dialling_side_learns_why_it_is_refused(
    make: Make, nursery: trio.Nursery
) -> None:
    """The alert arrives after its own handshake is done, in place of an answer to its hello."""
    one, two = make("one"), make("two", recipe="expired")
    await start(nursery, one, two)
    for _ in range(10):
        with pytest.raises(TLSFailed, match=r"refuses this node's certificate.*expired"):
            await two.mesh.probe(one.address, "one", 5.0)
    with pytest.raises(TLSFailed, match=f"{two.address}: its certificate CN=two has expired"):
        await one.mesh.probe(two.address, "two", 5.0)
    nursery.cancel_scope.cancel()


async def test_plaintext_on_either_side(make: Make, nursery: trio.Nursery) -> None:
    secure, plain = make("secure"), Node("plain", NET, address=f"127.0.0.1:{free_ports(1)[0]}")
    await start(nursery, secure, plain)
    with pytest.raises(PeerUnreachable, match="does it speak TLS"):
        await secure.mesh.probe(plain.address, "plain", 5.0)
    with pytest.raises(PeerUnreachable):
        await plain.mesh.probe(secure.address, "secure", 5.0)
    reasons = [told["reason"] for told in secure.events.reported("tls_refused")]
    assert reasons == ["it does not speak TLS: it sent plaintext"]
    assert "this is TLS" in str(plain.events.reported("garbage")[0]["reason"])
    nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_new_certificates_for_all_connections(
    make: Make, nursery: trio.Nursery, tmp_path: Path
) -> None:
    """Lanes are replaced one at a time, so the peer always has one and never counts as lost."""
    one, two = make("one"), make("two")
    await connect(nursery, one, two)
    assert await load_files(one, write(tmp_path / "new", bake("any", "one"))) == 0
    await one.mesh.renew()
    await eventually(lambda: one.lanes_up == LANES)
    assert one.events.broken == LANES * ["two"]
    assert two.events.broken == [], "those are for the other side to renew"
    assert one.events.lost == two.events.lost == []
    nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_nothing_is_closed_for_certificates_that_the_peer_refuses(
    make: Make, nursery: trio.Nursery, tmp_path: Path
) -> None:
    one, two = make("one"), make("two")
    await connect(nursery, one, two)
    both = signer("other").pem + signer("authority").pem
    await load_files(one, write(tmp_path / "new", bake("other-authority", "one"), ca=both))
    await one.mesh.renew()
    assert "(TLS alert" in str(one.events.reported("not_renewed"))
    await trio.testing.wait_all_tasks_blocked(0.05)
    assert one.events.broken == two.events.broken == []
    assert one.lanes_up == LANES
    nursery.cancel_scope.cancel()


async def test_a_peer_that_is_no_longer_trusted_is_disconnected_on_both_sides(
    make: Make, nursery: trio.Nursery, tmp_path: Path
) -> None:
    one, two = make("one"), make("two")
    await connect(nursery, one, two)
    files = write(tmp_path / "new", bake("other-authority", "one"), ca=signer("other").pem)
    assert await load_files(one, files) == 2 * LANES
    await eventually(lambda: one.lanes_up == two.lanes_up == 0)
    nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_a_key_that_is_locked_out_is_told_so_and_heard_no_more(
    make: Make, nursery: trio.Nursery
) -> None:
    """Its lanes close at once, and later ones after the TLS handshake. It learns when it was
    revoked."""
    one, thief = make("one"), make("thief")
    await connect(nursery, one, thief)
    stolen = certificate_of(thief.network)
    assert stolen
    one.trust = Trust((RevokedKey(stolen.key, 12, 3),))
    one.mesh.apply_trust()
    await eventually(lambda: one.lanes_up == thief.lanes_up == 0)
    await eventually(lambda: thief.events.locked_out_by)
    assert set(thief.events.locked_out_by) == {(12, 3)}
    heard = len(one.events.messages), len(one.events.requests)
    with pytest.raises(KeyRevoked, match="needs a new one"):
        await thief.ask("one", b"x")
    with pytest.raises(KeyRevoked):
        await thief.mesh.probe(one.address, "one", 5.0)
    with pytest.raises(TLSFailed, match="this key was revoked") as refused:
        await one.mesh.probe(thief.address, "thief", 5.0)
    assert not isinstance(refused.value, KeyRevoked), "it is not ours"
    assert (len(one.events.messages), len(one.events.requests)) == heard
    nursery.cancel_scope.cancel()


async def test_a_key_that_is_locked_out_as_its_lane_comes_up_is_cut(
    make: Make, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, thief = make("one"), make("thief")
    stolen = certificate_of(thief.network)
    assert stolen
    lock = Trust((RevokedKey(stolen.key, 12, 3),))

    def met(*_: object) -> None:
        one.trust = lock
        one.mesh.apply_trust()

    monkeypatch.setattr(one.events, "on_peer_connected", met)
    one.knows(thief)
    await nursery.start(thief.run)
    await nursery.start(one.run)
    await eventually(lambda: one.trust is lock)
    await eventually(lambda: one.lanes_up == 0)
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("dials", ["thief", "one"])
async def test_a_key_that_is_locked_out_during_its_handshake_is_not_heard(
    make: Make, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, dials: str
) -> None:
    one, thief = make("one"), make("thief")
    stolen = certificate_of(thief.network)
    assert stolen
    welcome = Acceptor._welcome

    async def meanwhile(self: Acceptor, hello: Hello) -> Welcome:
        one.trust = Trust((RevokedKey(stolen.key, 12, 3),))
        return await welcome(self, hello)

    monkeypatch.setattr(Acceptor, "_welcome", meanwhile)
    dialling, dialled = (one, thief) if dials == "one" else (thief, one)
    dialling.knows(dialled)
    await nursery.start(dialled.run)
    await nursery.start(dialling.run)
    await eventually(lambda: one.trust.revoked_keys)
    await eventually(lambda: dialling.events.reported("peer_unreachable"))
    await eventually(lambda: dialling.lanes_up == 0)
    assert (one.events.met, one.events.messages) == ([], [])
    nursery.cancel_scope.cancel()


async def test_the_web_server_of_the_same_ca_is_no_node(make: Make, nursery: trio.Nursery) -> None:
    """Nor is it believed when it says that a node was removed."""
    one, web = make("one"), make("web", recipe="no-id")
    one.trust = Trust(names_only=True)
    own = certificate_of(one.network)
    assert own
    web.trust = Trust((RevokedKey(own.key, 9, 9),))
    await start(nursery, one, web)
    await eventually(lambda: one.events.reported("peer_unreachable"))
    for dialling, other in ((one, web), (web, one)):
        with pytest.raises(TLSFailed):
            await dialling.mesh.probe(other.address, other.name, 5.0)
    assert one.events.locked_out_by == []
    assert one.events.met == []
    nursery.cancel_scope.cancel()
