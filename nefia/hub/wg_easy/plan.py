"""Decides what an import of wg-easy's data changes in a hub. The caller carries out the plan.

wg-easy's firewall has rules for each client, while nefia has rules for each group. So the clients
that have the same rules get one group. A client whose key the cluster knows already stays as it is,
which makes it safe to repeat an import.
"""

from collections.abc import Iterator, Mapping
from hashlib import sha256

from attrs import Factory, define
from msgspec.structs import asdict

from nefia.api.hub import tunnels as api
from nefia.api.hub.access import ANY, MAX_GROUP_RULES, MAX_RULES, NONE, AccessRules, Rule, described
from nefia.base.errors import Conflict
from nefia.base.text import format_second, listed, quoted
from nefia.config.tunnel.peer_names import as_name, numbered
from nefia.hub.access import first_rules
from nefia.hub.wg_easy.server import Client, Server
from nefia.state.limits import MAX_LIFETIME_MS

_BLOCKED_GROUP = "wg-easy-blocked"
"""The group of the clients whose rules exceed nefia's limits. It reaches nothing."""


@define
class Plan:
    defaults: api.ClientParams
    """wg-easy's defaults, for each setting of the clients' files that the tunnel leaves unset."""
    notes: list[str]
    """Sentences that tell the operator what will differ from wg-easy."""
    peers: list[api.ImportedPeer] = Factory(list)
    """The peers to add."""
    groups: dict[str, tuple[Rule, ...]] = Factory(dict)
    """The new groups. Their rules have to be in force before the peers arrive."""
    default: str = ""
    """If the tunnel gets its first access rules, what they give the peers without a group."""


def plan_import(server: Server, page: api.PeerPage, access: AccessRules, now: float) -> Plan:
    """Plan the import of wg-easy's `server`. Raises Conflict.

    `page` has all peers of the hub, even the removed peers, and `access` has the hub's rules. The
    new clients in `server.clients` are changed in place, and their peers become the plan's peers.
    """
    hub = page.hub
    _require_same_key(server, hub)
    hub_defaults = asdict(hub.defaults.client)
    added_defaults = {
        key: value for key, value in asdict(server.defaults).items() if hub_defaults[key] is None
    }
    plan = Plan(
        defaults=api.ClientParams(**added_defaults),
        notes=[*server.notes, *_differences(server, hub)],
    )

    known = {peer.public_key: peer for peer in page.peers if peer.source == "cluster"}
    new_clients = [client for client in server.clients if client.peer.public_key not in known]
    other_peers = _other_peers(page, new_clients)
    _give_names(new_clients, other_peers)
    if server.has_firewall and not _has_rules(access):
        _require_nobody_cut_off(other_peers)
        plan.default = NONE
        plan.notes.append("A peer that is added later reaches nothing until it has a group.")
    elif access.is_new_hub:
        _plan_first_rules(plan, hub, api.ClientParams(**hub_defaults | added_defaults))
    for client in new_clients:
        rules = _rules_of(client, server, hub)
        _limit_expiry(client, now)
        _drop_default_settings(client.peer, hub_defaults | added_defaults)
        client.peer.group = _plan_group(client, rules, plan, access)
        plan.peers.append(client.peer)
        plan.notes += [f"{client.peer.name}: {note}." for note in client.notes]
    plan.notes += _notes_on_known_peers(server, known, access)

    if server.has_firewall and access.default == ANY:
        plan.notes.append(
            "Unlike in wg-easy, a peer that is added later reaches everything until it has a "
            "group. To change that, run nefia tunnel access default none."
        )
    return plan


def _require_same_key(server: Server, hub: api.Hub) -> None:
    if hub.public_key != server.public_key:
        raise Conflict(
            f"{hub.service} has another key than wg-easy, so no client's file would work",
            hint=f"if it has no peers, run nefia tunnel init {hub.service} --replace --from FILE, "
            "and nefia config push; else create another hub: nefia tunnel init wg1 --from FILE",
        )


def _has_rules(access: AccessRules) -> bool:
    """A tunnel has a default for its peers without a group exactly while its rules are on."""
    return access.default is not None


def _other_peers(page: api.PeerPage, new_clients: list[Client]) -> list[api.Peer]:
    """Return the hub's peers that the import leaves as they are.

    A peer of the tunnel's file that has a new client's key is replaced by that client.
    """
    new_keys = {client.peer.public_key for client in new_clients}
    present = [peer for peer in page.peers if peer.state != "removed"]
    return [peer for peer in present if peer.public_key not in new_keys]


def _give_names(clients: list[Client], other_peers: list[api.Peer]) -> None:
    """Give each client a name that is valid in nefia, with a number if that name is taken."""
    wanted = [as_name(client.peer.name) or "client" for client in clients]
    taken = [peer.name for peer in other_peers]
    for client, name in zip(clients, numbered(wanted, taken), strict=True):
        if name != client.peer.name.replace(" ", "-"):
            client.notes.append(f"wg-easy calls it {quoted(client.peer.name)}")
        client.peer.name = name


def _limit_expiry(client: Client, now: float) -> None:
    latest = int(now) + MAX_LIFETIME_MS // 1000
    if client.peer.expires_at > latest:
        client.peer.expires_at = latest
        client.notes.append("it expires in ten years, which is the most")


def _drop_default_settings(peer: api.ImportedPeer, defaults: Mapping[str, object]) -> None:
    """Keep only the settings that differ, so that the peer follows a later change of a default."""
    settings = asdict(peer.client or api.ClientParams())
    differing = {key: value for key, value in settings.items() if value != defaults[key]}
    peer.client = api.ClientParams(**differing)


def _require_nobody_cut_off(peers: list[api.Peer]) -> None:
    """Refuse to bring the first rules to a hub that has other peers. Raises Conflict."""
    cause = "wg-easy's firewall needs access rules, and the first rule would cut off"
    if groups := sorted({each.group for each in peers if each.group}):
        hint = "give each of them rules first: nefia tunnel access allow GROUP any"
        raise Conflict(f"{cause} the groups {listed(groups)}", hint=hint)
    if peers:
        raise Conflict(
            f"{cause} {listed([each.name for each in peers])}",
            hint="give them a group with rules, or say what peers without a group may reach: "
            "nefia tunnel access default none, any or group:NAME",
        )


def _plan_first_rules(plan: Plan, hub: api.Hub, usual: api.ClientParams) -> None:
    """Keep the devices of a new hub to its usual routes, if those are known."""
    rules = first_rules.rules_for(hub.networks, usual.routes, usual.dns)
    if usual.routes is not None and rules != first_rules.ANYTHING:
        plan.default = first_rules.DEFAULT
        plan.groups[first_rules.GROUP] = rules


def _rules_of(client: Client, server: Server, hub: api.Hub) -> tuple[Rule, ...]:
    """Return what wg-easy's firewall lets a client reach, or else what its file routes to."""
    if client.limits is not None:
        return client.limits
    file = client.peer.client
    if server.has_firewall or file is None or file.routes is None:
        return first_rules.ANYTHING
    return first_rules.rules_for(hub.networks, file.routes, file.dns)


def _plan_group(client: Client, rules: tuple[Rule, ...], plan: Plan, access: AccessRules) -> str:
    """Return the client's group, or "" if it needs no group. A new group is added to the plan."""
    if client.limits is None and _ungrouped_reach_everything(plan, access):
        return ""
    if rules == plan.groups.get(first_rules.GROUP):
        return ""
    name = _group_name(rules)
    if name in plan.groups:
        return name
    if any(each.group == name and each.peers for each in access.groups):
        return name  # An earlier import made it. An administrator may have changed its rules since.
    if not _has_room_for(name, rules, plan, access):
        client.disable(f"a group has at most {MAX_GROUP_RULES} rules, and a tunnel {MAX_RULES}")
        plan.groups[_BLOCKED_GROUP] = ()
        return _BLOCKED_GROUP
    plan.groups[name] = rules
    return name


def _ungrouped_reach_everything(plan: Plan, access: AccessRules) -> bool:
    """Tell whether a peer without a group will reach everything after the import."""
    if plan.default:
        return False
    return not _has_rules(access) or access.default == ANY


def _group_name(rules: tuple[Rule, ...]) -> str:
    """The name follows from the rules, so a second import finds the group again."""
    digest = sha256(described(rules).encode()).hexdigest()
    return f"wg-easy-{digest[:10]}"


def _has_room_for(group: str, rules: tuple[Rule, ...], plan: Plan, access: AccessRules) -> bool:
    rules_by_group = {each.group: each.rules for each in access.groups}
    rules_by_group.update(plan.groups)
    rules_by_group[group] = rules
    total = sum(len(each) for each in rules_by_group.values())
    return len(rules) <= MAX_GROUP_RULES and total <= MAX_RULES


def _differences(server: Server, hub: api.Hub) -> Iterator[str]:
    """Yield a note for each setting of the hub itself that differs from wg-easy's."""
    if server.endpoint and server.endpoint != hub.endpoint:
        yield f"The clients dial {server.endpoint}, which is not the endpoint of {hub.service}."
    for address in server.addresses:
        if str(address.network) not in hub.networks:
            yield f"{hub.service} lacks wg-easy's address {address}."
    if not hub.gateway:
        yield f"Unlike wg-easy, {hub.service} is no gateway; see nefia tunnel gateway."
    elif not server.has_nat:
        yield f"wg-easy ran without NAT. So does {hub.service}, if nefia.yaml gives it nat: false."


def _notes_on_known_peers(
    server: Server, known: Mapping[str, api.Peer], access: AccessRules
) -> Iterator[str]:
    """Yield a note for each known peer that has more access here than in wg-easy.

    That happens after an import of wg0.conf, which has no expiries and no firewall.
    """
    for client in server.clients:
        peer = known.get(client.peer.public_key)
        if peer is None or peer.state != "active":
            continue
        if missing := _missing_restrictions(peer, client, access):
            yield f"{peer.name} is known already and stays as it is, but {', and '.join(missing)}."


def _missing_restrictions(peer: api.Peer, client: Client, access: AccessRules) -> list[str]:
    """Return a clause for each restriction that wg-easy's `client` has, and our `peer` lacks."""
    if client.peer.disabled:
        return ["would arrive disabled"]
    missing = []
    if client.peer.expires_at and not peer.expires_at:
        missing.append(f"wg-easy ends it at {format_second(client.peer.expires_at)}")
    is_limited_here = bool(peer.group) and _has_rules(access)
    if client.limits is not None and not is_limited_here:
        missing.append(f"wg-easy limits it to {described(client.limits)}")
    return missing
