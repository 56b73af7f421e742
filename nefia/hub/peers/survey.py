"""Answers questions about an access policy with a tunnel's present devices and people.

`rules` says what each group may reach, `who` says who reaches a target, and `effect` says who gains
and loses what by a change. `advice` finds likely mistakes.

Call it in a thread, since it goes through all peers.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property
from ipaddress import ip_network
from itertools import chain, islice
from operator import attrgetter

from attrs import frozen

from nefia.api.hub import access as api
from nefia.api.hub import access_answers as answers
from nefia.api.hub.tunnels import Hub
from nefia.base.errors import NotFound
from nefia.base.text import listed
from nefia.config.tunnel.client_routes import EVERYTHING
from nefia.hub.access import advice, edits, ip_versions, published_names, questions, unseen
from nefia.hub.access.blocks import ALL_PORTS, Block, ports_of
from nefia.hub.access.guarded import moved_into_reach
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.access.outcome import Outcome, outcome_of
from nefia.hub.access.questions import Shift
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.peers import target_names
from nefia.hub.peers.census import Census
from nefia.hub.peers.issued_files import IssuedFiles
from nefia.hub.peers.known_peer import CLUSTER, KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.reach import DNS_PORTS, MAX_WARNINGS, Reach
from nefia.state.records import AccessPolicy, PeerState, TunnelAccess, flatten

PAGE_NETWORKS = 4_000
"""A page of devices ends early with this many networks, so that it fits into an answer."""


@frozen
class Survey:
    directory: PeerDirectory
    hub: Hub
    member_ports: MemberPorts
    files: IssuedFiles | None = None

    @property
    def census(self) -> Census:
        return self.directory.census

    @cached_property
    def terrain(self) -> Terrain:
        own = Reach(self.directory, self.hub).hub_addresses
        return Terrain(
            hub=Spans.of_networks(str(ip_network(each)) for each in own),
            in_tunnel=Spans.of_networks(self.hub.networks) | self.census.routed,
            peers=self.census.addresses_by_group,
            member_ports=self.member_ports,
        )

    def _groups(self, *policies: AccessPolicy) -> list[str]:
        """Return the groups that have devices or rules, and "" for the devices without one."""
        groups = set(self.census.group_sizes)
        for policy in policies:
            groups.update(flatten(policy).by_group, (each.group for each in policy.inclusions))
        return [*sorted(groups - {""}), ""]

    def rules(self, policy: AccessPolicy) -> api.AccessRules:
        flat = flatten(policy)
        groups = [
            api.GroupAccess(
                group,
                self.census.group_sizes[group],
                flat.shown_for(group) if policy.is_restricted else (),
            )
            for group in filter(None, self._groups(policy))
        ]
        return api.AccessRules(
            service=self.directory.service,
            default=policy.default if policy.is_restricted else None,
            ungrouped_peers=self.census.group_sizes[""],
            groups=groups,
            policy=edits.shown(policy),
            published=published_names.published(self.directory.dns),
            version=unseen.version_of(policy),
        )

    def who(
        self, policy: AccessPolicy, asked: api.AccessWho, others: Iterable[Survey] = ()
    ) -> answers.Reachers:
        """`others` are the hub's other tunnels. Raises NotFound."""
        to = edits.spelled(asked.to)
        targets, dns_name = target_names.look_up(self.directory, policy, to)
        question = questions.Question(self.terrain, policy, targets, asked.ports)
        if not question.wanted.addresses:
            raise NotFound(f"{to} has no device", hint="check its spelling")
        warnings = [*target_names.other_meanings(self.directory, policy, to)]
        warnings += filter(None, (each._also_reaching(question.wanted) for each in others))
        groups = {it: question.reaching(self.census.members(it)) for it in self._groups(policy)}
        first = bisect_right(self.census.active, asked.cursor, key=attrgetter("cursor"))
        following = [each for each in self.census.active[first:] if groups[each.group].ways]
        page = [*_fitting(following[: asked.limit])]
        return answers.Reachers(
            service=self.directory.service,
            target=f"{dns_name} at {question.text}" if dns_name else question.text,
            groups=[each for each in groups.values() if each.ways],
            kept_out=[each.members.group for each in groups.values() if not each.ways],
            devices=[_reaching(each) for each in page],
            cursor=page[-1].cursor if len(page) < len(following) else None,
            warnings=tuple(warnings),
        )

    def _also_reaching(self, wanted: Block) -> str:
        """Return a sentence if this tunnel's devices reach what was asked of another tunnel."""
        policy = self.directory.policy
        flat = flatten(policy)
        sizes = Counter(each.group for each in self.census.active)
        count = sum(sizes[it] for it in sizes if self.terrain.leading_to(wanted, flat.rules_of(it)))
        if not count:
            return ""
        devices = "1 device" if count == 1 else f"{count} devices"
        rules = "its own access rules" if policy.is_restricted else "no access rules"
        return f"The tunnel {self.directory.service} has {rules}, and lets {devices} reach it too."

    def effect(self, before: AccessPolicy, after: AccessPolicy) -> answers.Effect:
        outcome = self._outcome(before, after)
        moved = self._moved(before, after)
        groups = [each.group for each in outcome.differences]
        groups += [each.group or "" for each in outcome.guarded]
        in_dns = published_names.changes(self.directory.dns, before, after)
        of_change = [*moved, *self._unknown_name_servers(outcome)]
        lasting, caused = self._advice_on_change(before, after)
        return answers.Effect(
            edits=[*islice(chain(edits.changes(before, after), in_dns), answers.MAX_DIFFERENCES)],
            differences=outcome.shown,
            more_differences=outcome.more_differences,
            groups=[*map(self.census.members, dict.fromkeys(groups))],
            warnings=[*map(str, lasting), *of_change],
            caused=(*caused, *map(answers.Advice, of_change)),
            advice=(*lasting, *map(answers.Advice, of_change)),
            guarded=outcome.guarded,
            has_more_guarded=outcome.has_more_guarded,
            moved=moved,
        )

    def _outcome(self, before: AccessPolicy, after: AccessPolicy) -> Outcome:
        shifts = [Shift(each, each) for each in self._groups(before, after)]
        return outcome_of(self.terrain, before, after, shifts)

    def _moved(self, before: AccessPolicy, after: AccessPolicy) -> tuple[str, ...]:
        return tuple(islice(moved_into_reach(self.terrain, before, after), MAX_WARNINGS))

    def _unknown_name_servers(self, outcome: Outcome) -> Iterator[str]:
        """Warn if a group loses port 53 somewhere, and has devices with unknown name servers."""
        files = self.files
        if files is None:
            return
        closed: defaultdict[str, list[str]] = defaultdict(list)
        for each, shown in zip(outcome.differences, outcome.shown, strict=True):
            if each.change == "loses" and each.block.ports.overlaps(ports_of(DNS_PORTS[0])):
                closed[each.group].append(shown.what.text)
        for group, places in islice(closed.items(), MAX_WARNINGS):
            peers = (it for it in self.census.active if it.group == group and it.source == CLUSTER)
            if names := [each.name for each in peers if files.name_servers(each) is None]:
                yield (
                    f"The outdated files of {listed(names)} may name a name server that this "
                    f"closes: {listed(places)}. Give those devices new files first."
                )

    def advice(self, policy: AccessPolicy) -> list[answers.Advice]:
        return _first_of_each(self._mistakes(policy, _with_exceptions(policy)))

    def _advice_on_change(
        self, before: AccessPolicy, after: AccessPolicy
    ) -> tuple[list[answers.Advice], list[answers.Advice]]:
        """Return the advice on the changed policy, and the part of it that the change causes.

        The exceptions of the groups that the change has left alone are not repeated.
        """
        if before == after:
            return self.advice(after), []
        old = flatten(before)
        new = flatten(after)
        groups = [it for it in _with_exceptions(after) if old.rules_of(it) != new.rules_of(it)]
        kinds = [[*kind] for kind in self._mistakes(after, groups)]
        known = set()
        if any(kinds):
            known = {each.text for kind in self._mistakes(before, groups) for each in kind}
        caused = ([each for each in kind if each.text not in known] for kind in kinds)
        return _first_of_each(kinds), _first_of_each(caused)

    def _mistakes(
        self, policy: AccessPolicy, groups: Iterable[str]
    ) -> list[Iterable[answers.Advice]]:
        """Return each kind of likely mistake. Only these groups' exceptions are checked."""
        of_names = map(str, published_names.warnings(self.directory.dns, policy))
        if not policy.is_restricted:
            return [map(answers.Advice, of_names)]
        access = TunnelAccess.of(self.directory.service, policy)
        reach = Reach(self.directory, self.hub, access, files=self.files)
        futile = (advice.futile_exceptions(self.terrain, policy, each) for each in groups)
        return [
            map(answers.Advice, of_names),
            map(answers.Advice, advice.failing_expectations(self.terrain, policy)),
            map(answers.Advice, ip_versions.half_closed(self.terrain, policy)),
            map(answers.Advice, chain(*(islice(each, MAX_WARNINGS) for each in futile))),
            map(answers.Advice, advice.unknown_groups(policy, self.census.group_sizes)),
            reach.name_server_advice(self.census.active),
            reach.closed_hub_dns(),
            map(answers.Advice, self.closed_routes(policy, self.census.active)),
        ]

    def closed_routes(self, policy: AccessPolicy, peers: Iterable[KnownPeer]) -> Iterator[str]:
        """Warn of each route in the devices' files that leads to nothing that a rule opens.

        All groups share the tunnel's usual routes, so a rule of any group will do for those.
        """
        if not policy.is_restricted:
            return
        usual = _targets(self.directory.defaults.client.routes)
        for route in usual:
            if not any(self._is_open(policy, route, group) for group in flatten(policy).by_group):
                yield f"The devices' files have a route to {route}, which no rule opens."
        own: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
        for peer in peers:
            if peer.client.routes and peer.state is PeerState.ACTIVE:
                for route in _targets(peer.client.routes):
                    own[peer.group, route].append(peer.name)
        for (group, route), names in sorted(own.items()):
            if route not in usual:
                yield from self.closed_own_routes(policy, group, (route,), names)

    def closed_own_routes(
        self, policy: AccessPolicy, group: str, routes: tuple[str, ...] | None, names: list[str]
    ) -> Iterator[str]:
        """Like `closed_routes`, for the routes that these devices of one group have been given."""
        whom = f"the group {group}" if group else "devices without a group"
        for route in _targets(routes):
            if not self._is_open(policy, route, group):
                yield f"No rule opens {route} to {whom}, but it is a route of {listed(names)}."

    def _is_open(self, policy: AccessPolicy, route: str, group: str) -> bool:
        wanted = Block(self.terrain.addresses(route), ALL_PORTS)
        return bool(self.terrain.leading_to(wanted, flatten(policy).rules_of(group)))


def _with_exceptions(policy: AccessPolicy) -> list[str]:
    return sorted({rule.group for rule in policy.rules if rule.excluded})


def _first_of_each(kinds: Iterable[Iterable[answers.Advice]]) -> list[answers.Advice]:
    return [each for kind in kinds for each in islice(kind, MAX_WARNINGS)]


def _targets(routes: tuple[str, ...] | None) -> list[str]:
    """A full tunnel is for the internet, in whichever IP version the hub serves."""
    return [*dict.fromkeys(api.INTERNET if each in EVERYTHING else each for each in routes or ())]


def _fitting(peers: Iterable[KnownPeer]) -> Iterator[KnownPeer]:
    networks = 0
    for peer in peers:
        yield peer
        networks += len(peer.allowed_ips)
        if networks >= PAGE_NETWORKS:
            return


def _reaching(peer: KnownPeer) -> answers.ReachingDevice:
    return answers.ReachingDevice(
        name=peer.name,
        group=peer.group or None,
        person=peer.person,
        person_name=peer.person_name or None,
        source=peer.source,
        allowed_ips=peer.allowed_ips,
        public_key=peer.public_key,
    )
