"""Deciding again only on what has changed gives what the full decision gives."""

from random import Random

import pytest
from attrs import asdict, evolve
from msgspec.structs import replace

from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers import admission
from nefia.hub.peers.admission import PeerRegistry, PerRecord, admit
from nefia.hub.peers.admitter import Admitter, Inputs
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.state.persistent_map import PersistentMap
from nefia.state.records import (
    AccessRule,
    ClientSettings,
    Identity,
    PeerProfile,
    Person,
    TunnelAccess,
    TunnelPeer,
)
from nefia.tls.tunnel_keys import seal
from tests.state.peers import key

KEYS = [key(f"device {number}") for number in range(8)]
PEOPLE = [Identity.local("Ann"), Identity.local("Ben"), Identity("https://id.example.com", "cy")]
GROUPS = ["", "staff", "guests"]
SERVICES = ["wg0", "wg0", "wg1"]
ACCESS = TunnelAccess("wg0", rules=(AccessRule("staff", "10.1.0.0/16"),), default="any")
EMPTY = PeerRegistry(
    PersistentMap(), 0, None, {}, PersistentMap(), PersistentMap(), people=PersistentMap()
)


def file_with(private_key="hub", address="10.77.0.1/24", table="auto", peers=1):
    text = f"[Interface]\nPrivateKey = {key(private_key)}\nAddress = {address}\nTable = {table}\n"
    for number in range(peers):
        text += f"[Peer]\nPublicKey = {KEYS[number]}\nAllowedIPs = 10.77.0.{number + 11}/32\n"
    return parse_tunnel_file(text)


FILES = [
    file_with(),
    file_with(peers=3),
    file_with(private_key="other"),
    file_with(address="10.78.0.1/24"),
    file_with(table="off"),
]


def with_peer(registry, peer):
    return evolve(registry, peers=registry.peers.set((peer.service, peer.public_key), peer))


def changed(registry: PeerRegistry, random: Random) -> PeerRegistry:
    """Return the registry after one random change of anything that a decision may depend on."""
    choose = random.choice
    number = random.randrange(len(KEYS))
    place = choose(SERVICES), KEYS[number]
    soon = choose([0, 0, registry.time_ms + random.randint(1, 4)])
    who = choose(PEOPLE)
    match random.randrange(10):
        case 0 | 1:
            networks = (f"10.77.0.{number + 10}/32", *choose([(), (f"192.168.{number}.0/24",)]))
            sealed = choose([b"", seal(key("shared"), hub_key=key("hub"), peer_key=place[1])])
            peer = TunnelPeer(place[0], choose("abc"), place[1], networks, sealed, expires_ms=soon)
            return with_peer(registry, replace(peer, is_removed=random.random() < 0.2))
        case 2 | 3:
            client = ClientSettings(routes=choose([None, (f"10.{number}.0.0/16",)]))
            profile = PeerProfile(*place, group=choose(GROUPS), client=client)
            profile = replace(profile, identity=choose([who, None]), has_lost_group=number % 3 == 0)
            return evolve(registry, profiles=registry.profiles.set(place, profile))
        case 4:
            person = Person(who.issuer, who.subject, choose("xy"), choose(GROUPS), expires_ms=soon)
            person = replace(person, is_suspended=random.random() < 0.3)
            return evolve(registry, people=registry.people.set((who.issuer, who.subject), person))
        case 5 if place[1] in registry.disabled:
            return evolve(registry, disabled=registry.disabled.delete(place[1]))
        case 5:
            return evolve(registry, disabled=registry.disabled.set(place[1], True))
        case 6:
            return evolve(registry, members=choose([{}, {f"192.168.{number}.5/32": "node-2"}]))
        case 7:
            return evolve(registry, access=choose([{}, {"wg0": ACCESS}]))
        case 8 if place in registry.peers:
            return evolve(registry, peers=registry.peers.delete(place))
    return evolve(registry, time_ms=max(0, registry.time_ms + random.randint(-2, 4)))


def comparable(admitted):
    fields = asdict(admitted, recurse=False)
    return fields | {
        "restriction": admitted.restriction and asdict(admitted.restriction, recurse=False)
    }


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(20))
def test_the_decision_on_the_changes_equals_the_full_decision(seed):
    random = Random(seed)
    earlier = PerRecord()
    file = FILES[0]
    of_file = FilePeers(file)
    registry = EMPTY
    for _ in range(300):
        for _ in range(random.choice([1, 1, 3])):
            registry = changed(registry, random)
        if random.random() < 0.05:
            file = random.choice(FILES)
        inputs = "wg0", file, registry, {}, HookOverrides()

        assert comparable(admit(*inputs, earlier)) == comparable(admit(*inputs))
        in_full = PeerDirectory("wg0", FilePeers(of_file.hub), registry)
        assert PeerDirectory("wg0", of_file, registry).peers == in_full.peers


async def test_one_change_is_one_decision(monkeypatch):
    registry = EMPTY
    for number in range(100):
        address = f"10.77.0.{number + 20}/32"
        registry = with_peer(registry, TunnelPeer("wg0", f"pc-{number}", key(address), (address,)))
    admitter = Admitter("wg0")
    await admitter.compute(Inputs(FILES[0], registry, {}, HookOverrides()))
    decided = []
    decide = admission._decide
    monkeypatch.setattr(
        admission, "_decide", lambda *it: decided.append(it[-1].name) or decide(*it)
    )

    registry = with_peer(registry, TunnelPeer("wg0", "new", key("new"), ("10.77.0.200/32",)))
    later = evolve(registry, time_ms=1000)
    admitted = await admitter.compute(Inputs(FILES[0], later, {}, HookOverrides()))

    assert decided == ["new"]
    assert len(admitted.peers) == 102
