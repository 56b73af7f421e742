"""Shows and changes a tunnel's access policy, for the admin API.

Each change takes the same way. The leader works out the new policy, judges it, and finds its
effect. It then commits the whole policy, on condition that the old one is still in force.
"""

from collections.abc import Callable, Collection
from hashlib import sha256
from typing import TypeAlias

import trio
from attrs import frozen
from msgspec import json
from msgspec.structs import asdict, replace

from nefia.admin.actions.action import performs
from nefia.api.history import AccessEnded
from nefia.api.hub import access as api
from nefia.api.hub import losses
from nefia.api.hub.access_answers import Effect, Reachers
from nefia.api.hub.access_entries import RuleEntry
from nefia.api.hub.tunnels import ClientParams
from nefia.api.losses import require_accepted
from nefia.base.clock import sleep
from nefia.base.errors import Conflict, ServiceFailed
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.access import (
    edits,
    exceptions,
    first_rules,
    published_names,
    safeguards,
    tables,
    unseen,
)
from nefia.hub.access.events import events_of, opened_by_policy
from nefia.hub.access.guarded import reopened, require_unmoved
from nefia.hub.access.layout import layout_of
from nefia.hub.access.restriction import Restriction
from nefia.hub.actions.name_servers import survey_of
from nefia.hub.actions.together import commit_with_history
from nefia.hub.dns.resolvers import resolver_of
from nefia.hub.dns.service import DnsService
from nefia.hub.hubs import Hubs
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.survey import Survey
from nefia.services.interface import ServiceState
from nefia.state.commands import SetAccess
from nefia.state.records import AccessPolicy, AccessRule, PolicyBase, TunnelAccess

PROBE_SECONDS = 3.0
FOLLOW_SECONDS = 2.0
POLL_SECONDS = 0.05

Edit: TypeAlias = Callable[[AccessPolicy], AccessPolicy]


@frozen
class Plan:
    """A change that has passed its checks."""

    service: str
    before: AccessPolicy
    after: AccessPolicy
    effect: Effect
    closes: bool
    """It takes a guarded address from some group."""


class RuleAdmin:
    def __init__(self, hubs: Hubs) -> None:
        self._hubs = hubs
        self._node = hubs.node
        self._reading = trio.Lock()
        """Each request goes through all peers, so hundreds at once would delay heartbeats."""

    @performs(api.AccessShow)
    async def show(self, request: api.AccessShow) -> api.AccessRules:
        await self._hubs.context.machine(request)
        async with self._reading:
            survey = await survey_of(self._hubs, request.service)
            policy = self._stored(survey.hub.service)
            is_new = self._is_new_hub(survey.directory)

            def work() -> api.AccessRules:
                advice = tuple(survey.advice(policy))
                return replace(
                    survey.rules(policy),
                    warnings=tuple(map(str, advice)),
                    advice=advice,
                    is_new_hub=is_new,
                )

            return await self._hubs.in_thread(work)

    @performs(api.AccessWho)
    async def who(self, request: api.AccessWho) -> Reachers:
        await self._hubs.context.machine(request)
        async with self._reading:
            survey = await survey_of(self._hubs, request.service)
            policy = self._stored(survey.hub.service)
            others = []
            unread = []
            for name in sorted(self._hubs.tunnels().keys() - {survey.hub.service}):
                try:
                    others.append(await survey_of(self._hubs, name))
                except ServiceFailed:
                    unread.append(f"The tunnel {name} cannot be read, and may reach it too.")
            found = await self._hubs.in_thread(lambda: survey.who(policy, request, others))
            return replace(found, warnings=(*found.warnings, *unread))

    @performs(api.AccessAllow)
    async def allow(self, request: api.AccessAllow) -> api.AccessResult:
        entry = RuleEntry(
            request.group, request.to, request.ports, request.excluded, request.comment
        )
        rules = await self._hubs.in_thread(lambda: edits.stored_rules(entry))

        def edit(policy: AccessPolicy) -> AccessPolicy:
            default = policy.default if policy.is_restricted else api.NONE
            default = edits.spelled(request.default) or default
            allowed = edits.allow(policy, rules, resets_exceptions=request.reset_exceptions)
            return replace(allowed, default=default)

        return await self._change(request, edit, added=rules)

    @performs(api.AccessRevoke)
    async def revoke(self, request: api.AccessRevoke) -> api.AccessResult:
        group = as_stored(request.group)
        targets = [*map(edits.spelled, request.to)]
        return await self._change(
            request, lambda it: edits.revoke(it, group, targets, request.ports)
        )

    @performs(api.AccessSetDefault)
    async def set_default(self, request: api.AccessSetDefault) -> api.AccessResult:
        default = edits.spelled(request.default)
        return await self._change(request, lambda policy: replace(policy, default=default))

    @performs(api.AccessName)
    async def name(self, request: api.AccessName) -> api.AccessResult:
        new = edits.stored_name(request.name, request.networks)
        return await self._change(request, lambda policy: edits.set_name(policy, new))

    @performs(api.AccessUnname)
    async def unname(self, request: api.AccessUnname) -> api.AccessResult:
        name = edits.spelled(request.name)
        return await self._change(request, lambda policy: edits.unname(policy, name))

    @performs(api.AccessInclude)
    async def include(self, request: api.AccessInclude) -> api.AccessResult:
        group = as_stored(request.group)
        others = [*map(as_stored, request.included)]
        return await self._change(request, lambda policy: edits.include(policy, group, others))

    @performs(api.AccessUninclude)
    async def uninclude(self, request: api.AccessUninclude) -> api.AccessResult:
        group = as_stored(request.group)
        others = [*map(as_stored, request.included)]
        return await self._change(request, lambda policy: edits.uninclude(policy, group, others))

    @performs(api.AccessApply)
    async def apply(self, request: api.AccessApply) -> api.AccessResult:
        def edit(before: AccessPolicy) -> AccessPolicy:
            after = edits.stored(request.policy)
            if request.keep_guarded_names:
                hint = "if the file is right, apply it once without --keep-guarded-names"
                require_unmoved(before, after, hint)
            if not request.overwrite:
                unseen.require_seen(request, self._base(request.service), before, after)
            return after

        return await self._change(request, edit)

    def _base(self, service: str) -> PolicyBase | None:
        bases = self._node.machine.tunnels.access.bases.records
        return bases.get(self._hubs.tunnel(service).config.name)

    async def _require_still_closed(
        self, file: api.AccessApply, survey: Survey, plan: Plan
    ) -> None:
        base = self._base(plan.service)
        if base and plan.effect.guarded and not file.overwrite:
            await self._hubs.in_thread(
                lambda: unseen.require_still_closed(
                    file, base, survey.terrain, plan.before, plan.after
                )
            )

    def _is_new_hub(self, directory: PeerDirectory) -> bool:
        service = directory.service
        has_had_peers = directory.records or directory.file.by_key
        is_decided = service in self._node.machine.tunnels.access.bases.records
        return not (has_had_peers or is_decided) and self._stored(service) == AccessPolicy()

    async def restrict_new_hub(self, directory: PeerDirectory, own: ClientParams | None) -> None:
        """Give a hub its first rules before its first peer, whose file has the settings `own`."""
        if not self._is_new_hub(directory):
            return
        usual = directory.defaults.client
        own = own or ClientParams()
        rules = first_rules.rules_for(
            tunnel_networks=[str(each.network) for each in directory.hub.addresses],
            routes=own.routes if usual.routes is None else usual.routes,
            dns=own.dns if usual.dns is None else usual.dns,
        )
        policy = first_rules.first_policy(rules)
        if policy is None:
            return
        try:
            await self.apply(api.AccessApply(policy, directory.service))
        except ServiceFailed as error:
            error.message = f"a new hub cannot get its first access rules: {error.message}"
            error.hint = "correct that; for a hub without rules, run nefia tunnel access off"
            raise

    @performs(api.AccessOff)
    async def end(self, request: api.AccessOff) -> api.AccessResult:
        await self._node.replica.read()
        name = request.service
        if name in self._hubs.tunnels() or self._stored(name) == AccessPolicy():
            return await self._change(request, lambda _: AccessPolicy())
        # These are the rules of a tunnel that has been renamed or deleted. They bind nobody.
        if not request.dry_run:
            command = self._command(request, name, self._stored(name), AccessPolicy())
            await self._hubs.context.commit(command, request.request_id)
            await self._hubs.record(AccessEnded(name))
        rules = api.AccessRules(name, None, 0, [], edits.shown(AccessPolicy()))
        return api.AccessResult(rules, changed=not request.dry_run, in_effect=True)

    def _stored(self, service: str) -> AccessPolicy:
        return self._node.machine.tunnels.access.policy_of(service)

    async def _change(
        self, request: api.PolicyChange, edit: Edit, added: Collection[AccessRule] = ()
    ) -> api.AccessResult:
        async with self._hubs.changing_policy:
            machine = await self._node.replica.read()
            survey = await survey_of(self._hubs, request.service)
            if machine.remembers(request.request_id) and not request.dry_run:
                return await self._repeat(request, survey)
            lacks_default = isinstance(request, api.AccessAllow) and not request.default
            resets = isinstance(request, api.AccessAllow) and request.reset_exceptions
            plan = await self.plan(
                survey,
                edit,
                added=added,
                reset=added if resets else (),
                lacks_default=lacks_default,
                is_from_file=isinstance(request, api.AccessApply),
            )
            if isinstance(request, api.AccessApply):
                await self._require_still_closed(request, survey, plan)
            command = self._command(request, plan.service, plan.before, plan.after)
            rules = await self._hubs.in_thread(lambda: survey.rules(plan.after))
            if request.dry_run:
                return api.AccessResult(rules, changed=False, in_effect=True, effect=plan.effect)
            if isinstance(request, api.SwitchingChange):
                before = await self._hubs.in_thread(lambda: survey.rules(plan.before))
                require_accepted(losses.of_policy(before, rules), request.accept)
            in_effect = await self.commit(plan, command, request.request_id)
            return api.AccessResult(rules, plan.after != plan.before, in_effect, plan.effect)

    async def _repeat(self, request: api.PolicyChange, survey: Survey) -> api.AccessResult:
        """The state repeats its first answer, or refuses the id if that was another request's."""
        service = survey.hub.service
        policy = self._stored(service)
        command = self._command(request, service, policy, policy)
        await self._hubs.context.commit(command, request.request_id)
        in_effect = await self._hubs.tunnel(service).sync_peers()
        rules = await self._hubs.in_thread(lambda: survey.rules(policy))
        return api.AccessResult(rules, changed=False, in_effect=in_effect)

    async def plan(
        self,
        survey: Survey,
        edit: Edit,
        *,
        added: Collection[AccessRule] = (),
        reset: Collection[AccessRule] = (),
        lacks_default: bool = False,
        is_from_file: bool = False,
        is_from_portal: bool = False,
    ) -> Plan:
        """`added` are the rules that the edit adds. Their exceptions bind their whole groups.
        Those that are also in `reset` get none of their groups' earlier exceptions.

        Raises InvalidArgument, NotFound, TooLarge, Conflict, Permission and ServiceFailed.
        """
        before = self._stored(survey.hub.service)

        def work() -> Plan:
            after = edit(before)
            after.check()
            if not is_from_file:
                after = exceptions.enforced(survey.hub.service, survey.terrain, after, added)
                after = exceptions.upheld(survey.hub.service, survey.terrain, before, after, reset)
            if is_from_portal:
                safeguards.require_allowed_in_portal(survey.terrain, before, after)
                published_names.require_unchanged(survey.directory.dns, before, after)
            safeguards.require_expectations(survey.terrain, before, after)
            published_names.require_followable(survey.directory.dns, before, after)
            # The first rules close everything, so that each later grant would count as reopening.
            closes = before.is_restricted and bool(reopened(survey.terrain, before, after, before))
            return Plan(survey.hub.service, before, after, survey.effect(before, after), closes)

        plan = await self._hubs.in_thread(work)
        if plan.after.is_restricted and not before.is_restricted:
            await self._require_ready(survey, lacks_default)
        return plan

    async def commit(self, plan: Plan, command: SetAccess, request_id: str = "") -> bool:
        """Return whether the change is in effect."""
        tunnel = self._hubs.tunnel(plan.service)
        history = events_of(plan.service, plan.before, plan.after)
        if opened := opened_by_policy(plan.service, plan.effect):
            history.append(opened)
        command = replace(command, closes=plan.closes)
        await commit_with_history(self._hubs, [command], history, request_id)
        in_effect = await tunnel.sync_peers()
        if plan.before.names != plan.after.names:
            await self._await_dns(plan.service)
        return in_effect

    async def _await_dns(self, service: str) -> None:
        """Give the name server a moment to follow. If it cannot, it has warnings of its own."""
        resolver = resolver_of(self._node, service)
        if resolver is None or not isinstance(resolver.service, DnsService):
            return
        clock = self._node.history.clock
        with clock.deadline_scope(clock.now() + FOLLOW_SECONDS):
            while resolver.state is ServiceState.RUNNING and not resolver.service.is_current:
                await sleep(clock, POLL_SECONDS)

    async def _require_ready(self, survey: Survey, lacks_default: bool) -> None:
        """Refuse a first restriction that would cut peers off by surprise, or end the tunnel."""
        service = survey.hub.service
        if lacks_default and (count := survey.census.group_sizes[""]):
            raise Conflict(
                f"the first rule restricts all peers of {service}, and {count} of them "
                f"{'has' if count == 1 else 'have'} no group",
                hint="say what those may reach: add --default any, none or group:NAME",
            )
        interface = self._hubs.tunnel(service).config.interface
        clock = self._node.history.clock
        layout = layout_of(interface, Restriction.of(TunnelAccess(service), {}, {}))
        with clock.deadline_scope(clock.now() + PROBE_SECONDS):  # A held lock is no refusal.
            try:
                await trio.to_thread.run_sync(tables.probe, layout, abandon_on_cancel=True)
            except OSError as error:
                cause = f"on {self._node.node_id}, {tables.explained(error)}"
                raise ServiceFailed(cause, changed=False) from None

    def _command(
        self, request: api.PolicyChange, service: str, before: AccessPolicy, after: AccessPolicy
    ) -> SetAccess:
        command = SetAccess(service, after, replaces=before.digest, asked=_digest_of(request))
        return self.with_source(command, request if isinstance(request, api.AccessApply) else None)

    def with_source(self, command: SetAccess, file: api.AccessApply | None = None) -> SetAccess:
        """Let the state note whether a file has made the change."""
        if file is None:
            return replace(command, source="edit")
        return replace(command, source="file", file_id=file.file_id, saved_at=file.saved_at)


def _digest_of(request: api.PolicyChange) -> str:
    conditions = ("keep_guarded_names", "based_on", "file_id", "saved_at", "overwrite", "accept")
    ignored = {"seq", "service", *conditions, *request.options.__struct_fields__}
    if isinstance(request, api.AccessAllow) and not request.comment:
        ignored.add("comment")  # A retry may have begun at a leader that does not know it.
    given = {name: value for name, value in asdict(request).items() if name not in ignored}
    return sha256(json.encode([request.action, given], order="sorted")).hexdigest()
