"""The peers of a WireGuard interface that is up, and their routes: by wg(8) and ip(8).

wg-quick is not given them. A peer has to come together with its endpoint: a packet for one without
makes wireguard-go begin a handshake with nobody, and refuse another for 5 s. And wg-quick runs
several programs for each peer, which takes it longer for a thousand than a service has to start.

Nothing here needs the lease: where the guard has removed the link, there is nothing to change.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import structlog
import trio
from attrs import evolve, frozen

from nefia.base.text import format_second
from nefia.config.wg_quick import Hub, HubPeer, network_text
from nefia.state.tunnel_terms import span_of

MAX_ERROR_CHARACTERS = 300

_PEER_FIELDS = 8
_NONE = "(none)"
_NO_KEY = "A" * 43 + "="

Execute: TypeAlias = Callable[[Sequence[str], str], Awaitable[str]]

_log = structlog.get_logger("nefia.services")


@frozen(kw_only=True)
class PeerFigures:
    """One line of `wg show INTERFACE dump`. `endpoint` is "" if none is known.

    `latest_handshake` in seconds of wall-clock time since 1970, 0 if there was none.
    """

    public_key: str
    endpoint: str
    latest_handshake: int
    received_bytes: int
    sent_bytes: int
    networks: frozenset[str] = frozenset()

    def to_json(self) -> dict[str, Any]:
        handshake = self.latest_handshake
        return {
            "public_key": self.public_key,
            "endpoint": self.endpoint or None,
            "latest_handshake": format_second(handshake) if handshake else None,
            "received_bytes": self.received_bytes,
            "sent_bytes": self.sent_bytes,
        }


def parse_dump(text: str) -> tuple[PeerFigures, ...]:
    """The peers of `wg show INTERFACE dump`: the first line is the interface, with its key.

    A line of another form, which a later wg may write, is left out.
    """
    lines = (line.split("\t") for line in text.splitlines()[1:])
    return tuple(
        PeerFigures(
            public_key=public_key,
            endpoint="" if endpoint == _NONE else endpoint,
            latest_handshake=int(handshake),
            received_bytes=int(received),
            sent_bytes=int(sent),
            networks=frozenset(() if networks == _NONE else networks.split(",")),
        )
        for public_key, _, endpoint, networks, handshake, received, sent, _ in (
            line for line in lines if len(line) == _PEER_FIELDS
        )
    )


async def execute(argv: Sequence[str], text: str) -> str:
    """The output of a program that is given `text`. Raises OSError with what it has said."""
    done = await trio.run_process(
        argv, stdin=text.encode(), capture_stdout=True, capture_stderr=True, check=False
    )
    if done.returncode:
        said = " ".join(done.stderr.decode("ascii", "replace").split())
        raise OSError(f"{argv[0]}: {said[:MAX_ERROR_CHARACTERS]}")
    return done.stdout.decode("ascii", "replace")


class Device:
    """An interface that has come up with `hub`, for as long as it is up; of one task at a time.

    `keepalive`, in seconds, is for peers that are called. Secrets are in no command line.
    """

    def __init__(self, name: str, hub: Hub, keepalive: int, run: Execute = execute) -> None:
        self._name = name
        self._hub = hub
        self._keepalive = str(keepalive)
        self._run = run
        self._given: Mapping[str, HubPeer] = {}
        self._table = "main" if hub.table == "auto" else hub.table
        self._routes: set[str] = set()
        self._wanted_routes: set[str] = set()

    @property
    def missing_routes(self) -> set[str]:
        """The networks whose routes ip has refused; `set_peers` tries them again."""
        return self._wanted_routes - self._routes

    async def figures(self) -> dict[str, PeerFigures]:
        """By public key. Raises OSError."""
        text = await self._run(("wg", "show", self._name, "dump"), "")
        return {peer.public_key: peer for peer in parse_dump(text)}

    async def set_key(self, private_key: str) -> None:
        """Raises OSError."""
        await self._run(("wg", "set", self._name, "private-key", "/dev/stdin"), private_key)

    async def set_peers(
        self,
        wanted: Mapping[str, HubPeer],
        present: Mapping[str, PeerFigures],
        endpoints: Mapping[str, str],
    ) -> None:
        """Have these and no others; one that is as it should be is not touched. Raises OSError.

        All by public key. Those that are not `present` are called at their `endpoints`.
        """
        if unwanted := sorted(present.keys() - wanted.keys()):
            words = [word for key in unwanted for word in ("peer", key, "remove")]
            await self._run(("wg", "set", self._name, *words), "")
        given = self._given
        await self._set_routes(routes_of(self._hub, wanted.values()))
        due = {}
        for key, peer in wanted.items():
            if key not in present:
                due[key] = self._called(peer, endpoints.get(key, ""))
            elif present[key].networks != peer.networks or not _is_alike(given.get(key), peer):
                due[key] = _left_where_heard(peer, given.get(key), present[key])
        if due:
            # Should wg end half-way, nobody knows what it has of these.
            self._given = {key: peer for key, peer in given.items() if key not in due}
            # wireguard-go takes a second for a thousand: those who wait for their call come first.
            sections = "".join(map(_section, sorted(due.values(), key=lambda p: not p.endpoint)))
            await self._run(("wg", "addconf", self._name, "/dev/stdin"), sections)
        self._given = wanted

    def give_up_calls(self, present: Mapping[str, PeerFigures]) -> None:
        """Who has not answered where it was last heard gets its own endpoint by `set_peers`."""
        silent = {key: it.endpoint for key, it in present.items() if not it.latest_handshake}
        self._given = {
            key: peer
            for key, peer in self._given.items()
            if key not in silent or peer.endpoint in ("", silent[key])
        }

    def _called(self, peer: HubPeer, endpoint: str) -> HubPeer:
        """An endpoint alone starts no handshake, a keepalive does."""
        if not endpoint:
            return peer
        return evolve(peer, endpoint=endpoint, keepalive=peer.keepalive or self._keepalive)

    async def _set_routes(self, wanted: set[str]) -> None:
        """A route that the machine has already stays, and costs other peers nothing."""
        lines = [
            f"route {verb} {network} dev {self._name} table {self._table}\n"
            for verb, networks in (("del", self._routes - wanted), ("add", wanted - self._routes))
            for network in sorted(networks)
        ]
        try:
            if lines:
                await self._run(("ip", "-force", "-batch", "-"), "".join(lines))
            self._routes = wanted
        except OSError as error:
            self._routes = (self._routes | wanted) & await self._routes_in_kernel()
            if wanted - self._routes - self._wanted_routes:
                _log.warning("routes_not_set", interface=self._name, error=str(error))
        self._wanted_routes = wanted

    async def _routes_in_kernel(self) -> set[str]:
        found = set()
        for family, default, bits in (("-4", "0.0.0.0/0", 32), ("-6", "::/0", 128)):
            show = (
                "ip",
                family,
                "-oneline",
                "route",
                "show",
                "dev",
                self._name,
                "table",
                self._table,
            )
            with suppress(OSError):  # a table without routes does not exist
                for line in (await self._run(show, "")).splitlines():
                    network = line.partition(" ")[0].replace("default", default)
                    found.add(network if "/" in network else f"{network}/{bits}")
        return found


def routes_of(hub: Hub, peers: Iterable[HubPeer]) -> set[str]:
    """What wg-quick would route into the interface, but for a default route of its own making."""
    if hub.table == "off":
        return set()
    networks = {network for peer in peers for network in peer.networks}
    if hub.table != "auto":
        return networks
    for first, last in map(span_of, map(network_text, hub.addresses)):
        networks = {it for it in networks if span_of(it)[0] < first or span_of(it)[1] > last}
    return networks - {"0.0.0.0/0", "::/0"}


def _left_where_heard(peer: HubPeer, given: HubPeer | None, figures: PeerFigures) -> HubPeer:
    """Unless it is its endpoint that was changed."""
    has_moved = given is not None and given.endpoint not in ("", peer.endpoint)
    return evolve(peer, endpoint="") if figures.latest_handshake and not has_moved else peer


def _is_alike(given: HubPeer | None, peer: HubPeer) -> bool:
    """To wg, which knows no names."""
    return given is peer or (given is not None and evolve(given, name=peer.name) == peer)


def _section(peer: HubPeer) -> str:
    values = {
        "PublicKey": peer.public_key,
        "PresharedKey": peer.preshared_key or _NO_KEY,
        "AllowedIPs": ",".join(sorted(peer.networks)),
        "Endpoint": peer.endpoint,
        "PersistentKeepalive": peer.keepalive or "off",
    }
    return "[Peer]\n" + "".join([f"{key}={value}\n" for key, value in values.items() if value])
