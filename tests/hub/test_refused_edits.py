"""Which changes of a tunnel are refused, and how an import takes peers out of its file."""

from pathlib import Path
from random import Random

import pytest

from nefia.base.errors import Conflict
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.moved_peers import without_peers
from nefia.config.tunnel.wg_quick import MOVED, parse_tunnel_file
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.tunnel_changes import require_copies_kept, require_rules_kept
from nefia.state.commands import AddTunnelPeer
from nefia.state.tunnels.peers import Tunnels
from tests.state import peers

INTERFACE = "[Interface]\nAddress = 10.77.0.1/24\n"


def key(number):
    return peers.key(str(number))


def tunnels(text):
    """Make the tunnels of "name=interface name=interface"."""
    pairs = (word.split("=") for word in text.split())
    return [WireguardConfig(name=name, config=Path(f"/{file}.conf")) for name, file in pairs]


@pytest.mark.parametrize(
    ("running", "new", "with_rules", "is_refused"),
    [
        ("a=wg0", "b=wg0", "a", True),
        ("a=wg0", "b=wg1", "a", True),
        ("", "b=wg0", "a", True),
        ("a=wg0 b=wg1", "b=wg0 a=wg1", "a", True),
        ("a=wg0", "b=wg0", "", False),
        ("a=wg0", "b=wg0", "ab", False),
        ("a=wg0", "a=wg1", "a", False),
        ("a=wg0", "a=wg0 b=wg1", "a", False),
        ("a=wg0 b=wg1", "b=wg1", "a", False),
        ("a=wg0", "", "a", False),
    ],
)
def test_a_tunnel_keeps_its_rules(running, new, with_rules, is_refused):
    change = tunnels(running), tunnels(new), set(with_rules)
    if is_refused:
        with pytest.raises(Conflict, match=r"nefia tunnel access off --service a$"):
            require_rules_kept(*change)
    else:
        require_rules_kept(*change)


def section(number, networks="10.77.0.2/32, 10.9.0.0/24"):
    return f"[Peer]\nPublicKey = {key(number)}\nAllowedIPs = {networks}\n"


def edit(after, *, service="wg0", disabled=()):
    state = Tunnels(())
    state.add(AddTunnelPeer(service, "laptop", key(1), ("10.77.0.2/32", "10.9.0.0/24")), 0)
    registry = PeerRegistry(state.table.records, 0, None, {}, disabled=disabled)
    before = parse_tunnel_file(INTERFACE + section(1) + section(2, "10.77.0.3"))
    require_copies_kept("wg0", registry, before, parse_tunnel_file(INTERFACE + after))


@pytest.mark.parametrize(
    "after",
    [
        "",
        "".join(f"#{line}" for line in section(1).splitlines(keepends=True)),
        section(3),
        section(1, "10.77.0.2/32"),
        f"{MOVED} {key(2)}\n",
    ],
)
def test_an_edit_that_seems_to_revoke_a_copy_is_refused(after):
    with pytest.raises(Conflict, match="nefia tunnel remove --service wg0 -- laptop"):
        edit(after)


def test_other_edits_pass():
    edit(section(1))
    edit(f"{MOVED} {key(1)}\n")
    edit("", disabled={key(1)})
    edit("", service="wg1")


STYLES = (
    "\n# {name}\n[Peer]\n{settings}",
    "[Peer]\n# {name}\n{settings}",
    "\n### begin {name} ###\n[Peer]\n{settings}### end {name} ###\n",
    "\n### Client {name}\n[Peer]\n{settings}",
    "[Peer] # {name}\n{settings}",
    "[Peer]\n{settings}",
)


@pytest.mark.parametrize("seed", range(40))
def test_moved_peers_leave_the_file_and_the_rest_stays(seed):
    random = Random(seed)
    text = INTERFACE
    for number in range(1, 7):
        settings = f"PublicKey = {key(number)}\nAllowedIPs = 10.77.0.{number + 1}\n"
        peer = random.choice(STYLES).format(name=f"device{number}", settings=settings)
        if number == 3:
            peer = "\n" + "".join(f"#{line}\n" for line in f"[Peer]\n{settings}".splitlines())
        text += peer
    text = text.replace("\n", random.choice(["\n", "\r\n"]))
    moved = random.sample([1, 2, 4, 5, 6], random.randint(1, 5))

    rest = without_peers(text, {key(number) for number in moved})
    before = parse_tunnel_file(text)
    after = parse_tunnel_file(rest)
    assert after.moved_keys == {key(number) for number in moved}
    assert after.peers == tuple(it for it in before.peers if it.public_key not in after.moved_keys)
    assert after.reserved == before.reserved
    assert not any(f"device{number}" in rest for number in moved)
