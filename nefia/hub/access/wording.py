"""Puts blocks of addresses and ports into the words of a policy.

A preview or a refusal computes with ranges of numbers (`blocks`). Its reader wants to see
"10.1.0.0/16 (office) except 10.1.9.0/24 (payroll) on 443/tcp" instead.
"""

from collections.abc import Iterable, Sequence
from itertools import islice

from nefia.api.hub import access as api
from nefia.api.hub.access_answers import MAX_LISTED_PLACES, Destinations
from nefia.hub.access.blocks import ALL_PORTS, OTHER_PROTOCOLS, Block, port_texts
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.state.records import AccessPolicy, FlatRule
from nefia.state.tunnels.validation import is_host


class Wording:
    """Takes its names and targets from `policy`, and also from the policy `before` a change."""

    def __init__(
        self, terrain: Terrain, policy: AccessPolicy, before: AccessPolicy | None = None
    ) -> None:
        before = before or policy
        self._terrain = terrain
        self._names = {network: f"until now {name}" for network, name in _names_in(before).items()}
        self._names |= _names_in(policy)
        used = {rule.to for rule in (*before.rules, *policy.rules)}
        self._words = [each for each in (api.INTERNET, api.PEERS, api.HUB) if each in used]
        self._words += sorted(each for each in used if each.startswith(api.OF_GROUP))
        self._written = self._names.keys() | set(filter(api.is_network, used))
        """The networks that somebody has written, as opposed to what a subtraction leaves."""
        self._wide = sorted((it for it in self._written if not is_host(it)), key=_prefix_length)

    def of(self, block: Block, targets: Sequence[str]) -> Destinations:
        """Describe a block that lies within these flat targets."""
        to, excluded = self._places(block.addresses, targets)
        text = self._joined(to)
        if excluded:
            text += f" except {self._joined(excluded)}"
        ports: tuple[str, ...] = ()
        excluded_ports: tuple[str, ...] = ()
        if not block.ports.overlaps(OTHER_PROTOCOLS):
            ports = _first(port_texts(block.ports))
            text += f" on {self._joined(ports)}"
        elif block.ports != ALL_PORTS:
            excluded_ports = _first(port_texts(ALL_PORTS - block.ports))
            text += f" on all ports but {self._joined(excluded_ports)}"
        return Destinations(
            text=text,
            to=to[:MAX_LISTED_PLACES],
            excluded=excluded[:MAX_LISTED_PLACES],
            ports=ports[:MAX_LISTED_PLACES],
            excluded_ports=excluded_ports[:MAX_LISTED_PLACES],
            is_cut=max(map(len, (to, excluded, ports, excluded_ports))) > MAX_LISTED_PLACES,
        )

    def _places(
        self, addresses: Spans, targets: Sequence[str]
    ) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Describe the addresses as places and their exceptions.

        The description is either "these targets, except ...", or a plain list of networks if that
        is shorter. A part of `any` that lies within a word such as `hub` is described by that word.
        """
        excluded = self._exceptions(addresses, targets)
        if not excluded:
            return _first(targets), ()
        networks = _first(addresses.networks())
        if api.ANY in targets and not self._written.issuperset(networks):
            for word in self._words:
                if not addresses - self._terrain.addresses(word):
                    of_word = self._exceptions(addresses, [word])
                    if self._written.union(self._words).issuperset(of_word):
                        return (word,), of_word
        if len(networks) < len(targets) + len(excluded) and len(networks) <= MAX_LISTED_PLACES:
            return networks, ()
        return _first(targets), excluded

    def _exceptions(self, addresses: Spans, targets: Sequence[str]) -> tuple[str, ...]:
        """Return what the targets have beyond these addresses, as far as possible as it is written.

        An exception may reach beyond the targets, or overlap another. So the office stays one
        network, although `hub` has an address in it.
        """
        missing = Spans.union(map(self._terrain.addresses, targets)) - addresses
        whole = []
        for place in (*self._words, *self._wide):
            if not missing:
                break
            meant = self._terrain.addresses(place)
            if meant.overlaps(missing) and not meant.overlaps(addresses):
                whole.append(place)
                missing -= meant
        return _first([*whole, *_first(missing.networks())])

    def _joined(self, items: Sequence[str]) -> str:
        shown = ", ".join(map(self._named, items[:MAX_LISTED_PLACES]))
        return f"{shown} and more" if len(items) > MAX_LISTED_PLACES else shown

    def _named(self, place: str) -> str:
        name = self._names.get(place)
        return f"{api.in_short(place)} ({name})" if name else api.in_short(place)


def _names_in(policy: AccessPolicy) -> dict[str, str]:
    """Map networks to names. Of several, the name with the fewest networks wins."""
    names = sorted(policy.names, key=lambda each: len(each.networks), reverse=True)
    return {network: each.name for each in names for network in each.networks}


def _prefix_length(network: str) -> tuple[int, str]:
    return int(network.partition("/")[2]), network


def _first(items: Iterable[str]) -> tuple[str, ...]:
    """Take one item more than is listed, so that the caller can tell that the list is cut."""
    return tuple(islice(items, MAX_LISTED_PLACES + 1))


def why(policy: AccessPolicy, group: str, rule: FlatRule, in_words: str = "") -> str:
    """Return a clause that says how a group comes to have a rule, which may be given `in_words`."""
    if not policy.is_restricted:
        return "there are no access rules"
    if rule.written is None:
        return f"the default is {policy.default}"
    clauses = [in_words or str(rule.written)]
    ruled = group or api.named_group(policy.default)
    if ruled != rule.written.group:
        clauses.append(f"{ruled} includes {rule.written.group}")
    if not group:
        clauses.append(f"the default is {policy.default}")
    return ", and ".join(clauses)
