"""Decides what an import of wg-easy's data changes in a hub. It asks and changes nothing itself."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256

from attrs import Factory, define
from msgspec.structs import asdict

from nefia.api import tunnels as api
from nefia.api.access import ANY, MAX_GROUP_RULES, MAX_RULES, AccessRules, Rule, described
from nefia.base.errors import Conflict
from nefia.base.text import format_second, listed, quoted
from nefia.config.tunnel.peer_names import as_name, numbered
from nefia.hub.wg_easy.server import Client, Server
from nefia.state.limits import MAX_LIFETIME_MS


@define
class Plan:
    defaults: api.ClientParams
    """wg-easy's defaults, as far as the tunnel has none."""
    notes: list[str]
    peers: list[api.ImportedPeer] = Factory(list)
    groups: dict[str, tuple[Rule, ...]] = Factory(dict)
    """The new groups. Their rules have to be in force before the peers arrive."""
    restricts: bool = False
    """The tunnel gets its first access rules, with the default `none`."""


def plan_import(server: Server, page: api.PeerPage, access: AccessRules, now: float) -> Plan:
    """`page` has all peers, removed ones too. It completes `server.clients`. Raises Conflict."""
    hub = page.hub
    if hub.public_key != server.public_key:
        raise Conflict(
            f"{hub.service} has another key than wg-easy, so no client's file would work",
            hint=f"if it has no peers, run nefia tunnel init {hub.service} --replace --from FILE, "
            "and nefia config push; else create another hub: nefia tunnel init wg1 --from FILE",
        )
    if hub.defaults is None:
        raise api.needs_upgrade()
    present = asdict(hub.defaults.client)
    lacking = {key: it for key, it in asdict(server.defaults).items() if present[key] is None}
    known = {each.public_key: each for each in page.peers if each.source == "cluster"}
    new = [each for each in server.clients if each.peer.public_key not in known]
    plan = Plan(api.ClientParams(**lacking), [*server.notes, *_differences(server, hub)])
    plan.restricts = server.has_firewall and access.default is None
    keys, usual = {each.peer.public_key for each in new}, present | lacking
    taken = [p.name for p in page.peers if p.public_key not in keys and p.state != "removed"]
    names = numbered([as_name(each.peer.name) or "client" for each in new], taken)
    for client, name in zip(new, names, strict=True):
        peer = client.peer
        if name != peer.name.replace(" ", "-"):
            client.notes.append(f"wg-easy calls it {quoted(peer.name)}")
        if peer.expires_at > (latest := int(now) + MAX_LIFETIME_MS // 1000):
            peer.expires_at = latest
            client.notes.append("it expires in ten years, which is the most")
        own = asdict(peer.client or api.ClientParams()).items()
        peer.client = api.ClientParams(**{key: it for key, it in own if it != usual[key]})
        peer.name, peer.group = name, _group(client, plan, access)
        plan.peers.append(peer)
        plan.notes += [f"{name}: {each}." for each in client.notes]
    for client in server.clients:
        if (old := known.get(client.peer.public_key)) and (what := _lacks(old, client, access)):
            plan.notes.append(f"{old.name} is known already and stays as it is, but {what}.")
    if plan.restricts:
        staying = [p for p in page.peers if p.public_key not in keys and p.state != "removed"]
        _require_nobody_cut_off(staying)
        plan.notes.append("A peer that is added later reaches nothing until it has a group.")
    elif server.has_firewall and access.default == ANY:
        plan.notes.append(
            "Unlike in wg-easy, a peer that is added later reaches everything until it has a "
            "group. To change that, run nefia tunnel access default none."
        )
    return plan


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


def _group(client: Client, plan: Plan, access: AccessRules) -> str:
    """Return the client's group. Its name follows from its rules, so a second run finds it."""
    if client.limits is None and access.default in (None, ANY) and not plan.restricts:
        return ""
    rules = (Rule(ANY),) if client.limits is None else client.limits
    name = f"wg-easy-{sha256(described(rules).encode()).hexdigest()[:10]}"
    if name in plan.groups or any(each.group == name and each.peers for each in access.groups):
        return name  # An administrator may have changed its rules since.
    after = {each.group: each.rules for each in access.groups} | plan.groups | {name: rules}
    if len(rules) > MAX_GROUP_RULES or sum(map(len, after.values())) > MAX_RULES:
        client.disable(f"a group has at most {MAX_GROUP_RULES} rules, and a tunnel {MAX_RULES}")
        name, rules = "wg-easy-blocked", ()
    plan.groups[name] = rules
    return name


def _differences(server: Server, hub: api.Hub) -> Iterator[str]:
    if server.endpoint and server.endpoint != hub.endpoint:
        yield f"The clients dial {server.endpoint}, which is not the endpoint of {hub.service}."
    for address in server.addresses:
        if str(address.network) not in hub.networks:
            yield f"{hub.service} lacks wg-easy's address {address}."
    if not hub.gateway:
        yield f"Unlike wg-easy, {hub.service} is no gateway; see nefia tunnel gateway."
    elif not server.has_nat:
        yield f"wg-easy ran without NAT. So does {hub.service}, if nefia.yaml gives it nat: false."


def _lacks(old: api.Peer, client: Client, access: AccessRules) -> str:
    """Name a restriction that the peer lacks, as after an import of wg0.conf."""
    if old.state != "active":
        return ""
    if client.peer.disabled:
        return "would arrive disabled"
    lacks = []
    if client.peer.expires_at and not old.expires_at:
        lacks.append(f"wg-easy ends it at {format_second(client.peer.expires_at)}")
    if client.limits is not None and not (old.group and access.default):
        lacks.append(f"wg-easy limits it to {described(client.limits)}")
    return ", and ".join(lacks)
