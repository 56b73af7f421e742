"""The actions that add, change or remove one peer, or change the defaults for peers.

The leader changes a peer in four steps. It checks the request against the tunnel's `PeerDirectory`
in a thread, commits a command, brings the kernel's peers up to date, and records an event in the
history.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Literal, TypeAlias

from attrs import evolve
from msgspec import UNSET
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import (
    DeviceAssigned,
    Happening,
    PeerChanged,
    PeerRenamed,
    PeerRotated,
    PeerSwitched,
    TunnelDefaultsChanged,
    new_settings,
)
from nefia.api.hub.portal import refusal
from nefia.api.hub.tunnels import (
    DefaultsResult,
    OnPeer,
    PeerResult,
    TunnelAdd,
    TunnelDisable,
    TunnelEnable,
    TunnelRemove,
    TunnelRename,
    TunnelRotate,
    TunnelSet,
    TunnelSetDefaults,
)
from nefia.api.services import Traffic
from nefia.base.errors import NefiaError
from nefia.base.text import MAX_LISTED_KEYS
from nefia.hub import former_values
from nefia.hub.actions.regrouping import GroupChange, peer_in
from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.actions.together import commit_with_history
from nefia.hub.dns.settings import lost_upstreams
from nefia.hub.hubs import Hubs, hub_of
from nefia.hub.link.forwarding import is_gateway
from nefia.hub.peers import peer_settings
from nefia.hub.peers.address_reuse import former_holders
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import (
    PeerDirectory,
    protected_networks,
)
from nefia.hub.people import holder, obstacles
from nefia.hub.people.events import events_of_guest
from nefia.hub.people.listing import Roster, find_person
from nefia.hub.service import Tunnel
from nefia.state.commands import (
    AddDeviceOfPerson,
    AddTunnelPeer,
    AddTunnelPeerV4,
    Command,
    RemoveTunnelPeer,
    RotateTunnelKey,
    SetKeyDisabled,
)
from nefia.state.records import Identity, Outcome, PeerState, TunnelOutcome, unless_refused
from nefia.state.tunnels import holders, rule
from nefia.state.tunnels.together import excerpt

Commit: TypeAlias = Callable[[Command, str, Sequence[Happening]], Awaitable[Outcome]]
PeerCommand: TypeAlias = AddTunnelPeer | RemoveTunnelPeer | RotateTunnelKey
Verb: TypeAlias = Literal["added", "changed", "removed"]


class PeerAdmin:
    """`commit` takes a command, a request id, and the events to commit with it.

    The portal passes its own `commit`, which adds the visitor's grant to each command.
    """

    def __init__(self, hubs: Hubs, commit: Commit | None = None) -> None:
        self._node = hubs.node
        self._hubs = hubs
        self._commit = commit or self._commit_as_operator

    async def _commit_as_operator(
        self, command: Command, request_id: str, history: Sequence[Happening]
    ) -> Outcome:
        if history and isinstance(command, AddTunnelPeerV4):
            return await commit_with_history(self._hubs, [command], history, request_id)
        return await self._hubs.context.commit(command, request_id)

    @performs(TunnelAdd)
    async def tunnel_add(self, request: TunnelAdd) -> PeerResult:
        return await self.add(request, binds=bool(request.person or request.owner))

    async def add(self, request: TunnelAdd, *, binds: bool = False) -> PeerResult:
        """With `binds`, the peer is a device of the request's `person` or `owner`."""
        async with self._hubs.adding:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            asked = await self._hubs.in_thread(
                lambda: peer_settings.with_stored_names(directory, request)
            )
            if request.if_needed and (found := await self._existing(tunnel, directory, asked)):
                return found
            if binds:
                record = directory.records.get(asked.public_key)
                if record is None or record.is_removed or record.is_undone:
                    return await self._add_for_person(tunnel, directory, asked)
                peer = directory.of_record(record)
                roster = Roster.of(self._hubs)
                asked = await self._hubs.in_thread(lambda: holder.as_update(asked, peer, roster))
            command = await self._addition(tunnel, directory, asked)
            await RuleAdmin(self._hubs).restrict_new_hub(directory, asked.client)
            return await self._add(tunnel, directory, asked, command, request.request_id)

    async def _add_for_person(
        self, tunnel: Tunnel, directory: PeerDirectory, asked: TunnelAdd
    ) -> PeerResult:
        hubs = self._hubs
        roster = Roster.of(hubs)
        services = [*tunnel.store.configured()]
        addition = await self._addition(tunnel, directory, asked)
        person = await hubs.in_thread(lambda: holder.holder_of(asked, roster))
        command = await hubs.in_thread(
            lambda: holder.addition_for(person, addition, roster, services)
        )
        holders.require_possible(self._node.machine.tunnels, command, hubs.now())
        await RuleAdmin(hubs).restrict_new_hub(directory, asked.client)
        before = excerpt(self._node.machine.tunnels, [person.identity], ())
        result = await self._add(tunnel, directory, asked, command, asked.request_id)
        after = self._node.machine.tunnels
        for event in events_of_guest(person.identity, before, after, self._node.wall_offset_ms()):
            await hubs.record(event)
        await hubs.record(DeviceAssigned(addition.service, addition.name, person.id, person.name))
        return result

    async def set(self, request: TunnelSet) -> PeerResult:
        """Change all settings but the `owner`, which is an assignment (`assigning`)."""
        assert not request.owner
        async with self._hubs.adding:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            asked = await self._hubs.in_thread(
                lambda: peer_settings.with_stored_names(
                    directory, peer_settings.as_addition(directory, request)
                )
            )
            command = await self._addition(tunnel, directory, asked, renews=request.renews)
            if request.dry_run:
                tried = await self._try(tunnel, directory, command)
                return replace(tried, warnings=self._capped_expiry(asked, command) or UNSET)
            result = await self._add(tunnel, directory, asked, command, request.request_id)
            if request.file_updated and result.peer.outdated:
                await self._hubs.record_files(tunnel, directory, asked.public_key, again=True)
                result.peer.outdated = ()
                result.changed = True
            return result

    async def _addition(
        self, tunnel: Tunnel, directory: PeerDirectory, asked: TunnelAdd, *, renews: bool = False
    ) -> AddTunnelPeerV4:
        members = self._hubs.member_ips()
        now = self._hubs.now()

        def complete() -> AddTunnelPeerV4:
            hub = hub_of(tunnel, directory)
            interface = tunnel.config.interface
            command = peer_settings.addition_command(directory, hub, asked, now)
            if self._needs_holders_rules(directory, command):
                command = replace(command, has_one_holder=True)
            if renews:
                lifetime_ms = 0
                if "expires" not in asked.unset:
                    services = tunnel.store.configured()
                    lifetime_ms = peer_settings.renewal_ms(directory, asked.public_key, services)
                command = replace(command, renews=True, default_lifetime_ms=lifetime_ms)
            protected = protected_networks(interface, members) if asked.allowed_ips else {}
            return directory.addition(command, asked.preshared_key, protected)

        return await self._hubs.in_thread(complete)

    def _needs_holders_rules(self, directory: PeerDirectory, command: AddTunnelPeerV4) -> bool:
        """A machine counts too, since an assignment may be committed before this command."""
        is_known = command.public_key in directory.records
        return is_known and bool(command.changes_group or command.allowed_ips)

    def _group_change(self, command: PeerCommand, *, is_retry: bool = False) -> GroupChange:
        place = command.service, command.public_key
        return GroupChange(self._hubs, devices=[place], is_retry=is_retry)

    def _person_of(self, command: PeerCommand) -> list[Identity]:
        """Return the peer's person, or nobody for a machine."""
        profile = self._node.machine.tunnels.profiles.of(command.service, command.public_key)
        return [profile.identity] if profile.identity else []

    def _capped_expiry(self, asked: TunnelAdd, command: PeerCommand) -> tuple[str, ...]:
        """Return the warning if the person's last day comes before the expiry that is asked for."""
        people = self._person_of(command)
        if not people or not (asked.expires or "expires" in asked.unset):
            return ()
        end_ms = self._hubs.now() + asked.expires.ms if asked.expires else 0
        person = self._node.machine.tunnels.person(people[0])
        return obstacles.earlier_last_day(asked.name, end_ms, person)

    async def _try(
        self, tunnel: Tunnel, directory: PeerDirectory, command: AddTunnelPeer
    ) -> PeerResult:
        """Return the answer to a dry run."""
        change = self._group_change(command)
        trial = change.trial(*self._person_of(command))
        unless_refused(holders.add_peer(trial, command, self._hubs.now()))
        peer = peer_in(trial, directory, command.public_key)
        return PeerResult(
            self._hubs.view(tunnel, peer),
            changed=False,
            in_effect=True,
            may_reach=directory.registry.may_reach(command.service, peer.group),
            regroupings=(await change.findings(trial)).regroupings or UNSET,
        )

    async def _add(
        self,
        tunnel: Tunnel,
        directory: PeerDirectory,
        asked: TunnelAdd,
        command: AddTunnelPeer | AddDeviceOfPerson,
        request_id: str,
    ) -> PeerResult:
        is_repeat = self._node.machine.remembers(request_id)
        changes_group = bool(asked.group) or "group" in asked.unset
        if old := directory.records.get(asked.public_key):
            await self._hubs.record_files(tunnel, directory, asked.public_key)
        change = self._group_change(_of_peer(command), is_retry=is_repeat and changes_group)
        if old and not is_repeat and isinstance(command, AddTunnelPeer):
            people = self._person_of(command)
            trial = change.trial(*people)
            outcome = holders.add_peer(trial, command, self._hubs.now())
            regroupings, openings = await change.findings(trial)
            new = peer_in(trial, directory, command.public_key)
            event = self._event(command, "changed", directory.of_record(old), new)
            is_change = isinstance(outcome, TunnelOutcome) and outcome.changed
            history = [event, *openings] if is_change else []
            for who in people:
                offset_ms = self._node.wall_offset_ms()
                history += events_of_guest(who, self._node.machine.tunnels, trial, offset_ms)
            result = await self._change(tunnel, directory, command, request_id, None, history)
        else:
            # Only the state knows a new peer's address and person, so its events follow it.
            what: Verb | None = "added"
            if directory.only_in_file(asked.public_key):
                what = None  # Version 0.1 imports peer by peer, which would fill the history.
            result = await self._change(tunnel, directory, command, request_id, what)
            regroupings, openings = await change.findings(self._node.machine.tunnels)
            for each in openings:
                await self._hubs.record(each)
        result.regroupings = regroupings or UNSET
        warnings = (*(result.warnings or ()), *self._capped_expiry(asked, _of_peer(command)))
        result.warnings = warnings or UNSET
        if asked.allowed_ips:
            former = await self._hubs.in_thread(
                lambda: former_holders(directory, asked.public_key, result.peer.allowed_ips)
            )
            result.inherited_from = tuple(former[:MAX_LISTED_KEYS]) or UNSET
        return result

    @performs(TunnelRename)
    async def rename(self, request: TunnelRename) -> PeerResult:
        async with self._hubs.adding:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            is_retry = self._node.machine.remembers(request.request_id)
            command = await self._hubs.in_thread(
                lambda: peer_settings.renaming(directory, request, is_retry=is_retry)
            )
            return await self._change(tunnel, directory, command, request.request_id, "changed")

    @performs(TunnelRotate)
    async def rotate(self, request: TunnelRotate) -> PeerResult:
        async with self._hubs.removing:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            key = request.public_key
            members = self._hubs.member_ips()

            def complete() -> RotateTunnelKey:
                protected = protected_networks(tunnel.config.interface, members)
                return directory.rotation(request.name, key, request.preshared_key, protected)

            if self._node.machine.remembers(request.request_id):
                # The old key is gone. This gets the first answer, and could change nothing itself.
                command = RotateTunnelKey(directory.service, key, old_key=key)
            else:
                command = await self._hubs.in_thread(complete)
            return await self._change(tunnel, directory, command, request.request_id, "changed")

    @performs(TunnelSetDefaults)
    async def set_defaults(self, request: TunnelSetDefaults) -> DefaultsResult:
        async with self._hubs.adding:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            hub = await self._hubs.in_thread(lambda: hub_of(tunnel, directory))
            command = peer_settings.defaults_command(directory, hub, request)
            await self._hubs.record_files(tunnel, directory)
            await self._commit(command, request.request_id, ())
            after = evolve(directory, registry=tunnel.store.registry()).defaults
            if changed := after != directory.defaults:
                for settings in former_values.of_defaults(directory.defaults, after):
                    await self._hubs.record(TunnelDefaultsChanged(directory.service, settings))
            return DefaultsResult(directory.service, peer_settings.shown_defaults(after), changed)

    async def _existing(
        self, tunnel: Tunnel, directory: PeerDirectory, request: TunnelAdd
    ) -> PeerResult | None:
        """Return the answer for a peer that has the name or the key already, if there is one."""
        # A retry gets the first answer, since only the client that added the peer has its keys.
        if self._node.machine.remembers(request.request_id):
            return None
        peer = await self._hubs.in_thread(lambda: directory.existing(request))
        if peer is None:
            return None
        in_effect = await tunnel.sync_peers() and not tunnel.is_left_out(peer.public_key)
        who = (await find_person(self._hubs, request.person)).identity if request.person else None
        differences = peer.differences(request, who)
        return PeerResult(self._hubs.view(tunnel, peer), False, in_effect, differences)

    @performs(TunnelRemove)
    async def remove(self, request: TunnelRemove) -> PeerResult:
        request_id = request.request_id
        async with self._hubs.removing:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            command = await self._hubs.in_thread(
                lambda: directory.removal(request.name, force=request.force)
            )
            if request.dry_run:
                return await self._try_removal(tunnel, directory, command)
            known = directory.records.get(command.public_key)
            if known is not None and known.is_removed:
                # Nothing changes, and the id may belong to an earlier peer of this name.
                request_id = ""
            return await self._change(tunnel, directory, command, request_id, "removed")

    async def _try_removal(
        self, tunnel: Tunnel, directory: PeerDirectory, command: RemoveTunnelPeer
    ) -> PeerResult:
        """Return the answer to a dry run, with the peer as it still is."""
        found = await self._hubs.in_thread(lambda: directory.find(command.public_key))
        peer = found or KnownPeer(command.name, command.public_key, ())
        warnings = lost_upstreams(directory.dns, peer, evolve(peer, state=PeerState.REMOVED))
        view = self._hubs.view(tunnel, peer)
        return PeerResult(view, changed=False, in_effect=True, warnings=warnings or UNSET)

    @performs(TunnelDisable)
    async def disable(self, request: TunnelDisable) -> PeerResult:
        return await self.set_disabled(request, is_disabled=True)

    @performs(TunnelEnable)
    async def enable(self, request: TunnelEnable) -> PeerResult:
        return await self.set_disabled(request, is_disabled=False)

    async def set_disabled(self, request: OnPeer, *, is_disabled: bool) -> PeerResult:
        async with self._hubs.removing:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            peer = await self._hubs.in_thread(lambda: directory.require(request.name))
            key = peer.public_key
            owner = peer.identity and self._node.machine.tunnels.person(peer.identity)
            if owner and not is_disabled and rule.standing(owner, self._hubs.now()) != "active":
                raise refusal("suspended")  # Enabling the key would not admit it.
            await self._commit(SetKeyDisabled(key, is_disabled), request.request_id, ())
            in_effect = await tunnel.sync_peers() and not tunnel.is_left_out(key)
            after = evolve(directory, registry=tunnel.store.registry())
            changed = (key in directory.registry.disabled) != (key in after.registry.disabled)
            if changed:
                what: Literal["disabled", "enabled"] = "disabled" if is_disabled else "enabled"
                event = PeerSwitched(directory.service, peer.name, what, peer.person or "")
                await self._hubs.record(event)
            found = await self._hubs.in_thread(lambda: after.find(key))
            view = self._hubs.view(tunnel, found or peer)
            warnings = lost_upstreams(directory.dns, peer, found or peer) or UNSET
            result = PeerResult(view, changed, in_effect, warnings=warnings)
            if not is_disabled:
                result.may_reach = after.registry.may_reach(directory.service, view.group or "")
            return result

    async def _change(
        self,
        tunnel: Tunnel,
        directory: PeerDirectory,
        whole: PeerCommand | AddDeviceOfPerson,
        request_id: str,
        what: Verb | None,
        history: Sequence[Happening] = (),
    ) -> PeerResult:
        """Commit a command with `history`, and apply it. `what` is the verb of a later event."""
        command = _of_peer(whole)
        if directory.dns and isinstance(command, AddTunnelPeer):
            await self._hubs.in_thread(
                partial(directory.require_free_dns_name, command.name, command.public_key)
            )
        before = tunnel.store.registry()
        outcome = await self._commit(whole, request_id, history)
        assert isinstance(outcome, TunnelOutcome)
        peer = outcome.peer
        after = tunnel.store.registry()
        in_effect = await tunnel.sync_peers() and not tunnel.is_left_out(peer.public_key)
        place = peer.service, peer.public_key
        old_record = before.peers.get(place)
        was = old_record, before.profiles.get(place)
        now = after.peers.get(place), after.profiles.get(place)
        known = evolve(directory, registry=after).of_record(peer)
        former = directory.of_record(old_record) if old_record else None
        if what and was != now:  # A retry adds no event.
            old = former if what == "changed" else None
            await self._hubs.record(self._event(command, what, old, known))
        if not peer.is_removed:
            with suppress(NefiaError):  # The change is made, and its answer must not be lost.
                is_new = old_record is None
                await self._hubs.record_files(tunnel, directory, peer.public_key, is_new=is_new)
        view = self._hubs.view(tunnel, known)
        rules = UNSET if peer.is_removed else after.may_reach(peer.service, view.group or "")
        if in_file := directory.only_in_file(peer.public_key):
            former = KnownPeer.of_file(in_file)
        warnings = lost_upstreams(directory.dns, former, known)
        if what == "added" and (tunnel.config.gateway or is_gateway(directory.hub)):
            closed = await self._hubs.in_thread(
                partial(after.closed_gateway, peer.service, directory.hub)
            )
            if closed:
                warnings += (f"{closed}.",)
        return PeerResult(
            view, outcome.changed, in_effect, may_reach=rules, warnings=warnings or UNSET
        )

    def _event(
        self,
        command: PeerCommand,
        what: Verb,
        old: KnownPeer | None,
        new: KnownPeer,
    ) -> Happening:
        person = new.person or ""
        if isinstance(command, RotateTunnelKey):
            return PeerRotated(command.service, new.name, person)
        if old and old.name != new.name:
            return PeerRenamed(command.service, new.name, old.name, person)
        settings = self._new_settings(old, new) if old else ()
        networks = command.allowed_ips or new.allowed_ips
        return PeerChanged(command.service, new.name, what, networks, settings, person)

    def _new_settings(self, old: KnownPeer, new: KnownPeer) -> tuple[str, ...]:
        unheard = Traffic(name="", public_key="")
        offset_ms = self._node.wall_offset_ms()
        was = old.shown(unheard, offset_ms)
        now = new.shown(unheard, offset_ms)
        return new_settings(was, now, "owner", "group", "expires_at")


def _of_peer(command: PeerCommand | AddDeviceOfPerson) -> PeerCommand:
    """Return the part of a command that is about the peer."""
    return command.addition if isinstance(command, AddDeviceOfPerson) else command
