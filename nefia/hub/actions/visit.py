"""What one request of the portal may see of the peers, and do to them.

The checks here need the configuration and the tunnels' files. The state repeats those that an
earlier entry could have outdated (`state.tunnels.visitors`).
"""

import hmac
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence

from attrs import evolve, frozen
from msgspec import UNSET
from msgspec.structs import replace

from nefia.api.history import Happening
from nefia.api.hub.grants import Obstacle
from nefia.api.hub.portal import Changed, Device, Handout, Reason, refusal
from nefia.api.hub.tunnels import Peer, PeerResult, TunnelAdd, TunnelRotate
from nefia.base.errors import InvalidArgument
from nefia.config.schema.portal import PortalConfig
from nefia.config.tunnel.client_file import ClientFile, require_reachable
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.actions.grants import GrantActions, device_name, is_admin
from nefia.hub.actions.peer_admin import PeerAdmin
from nefia.hub.actions.receipts import Receipts
from nefia.hub.actions.together import Attempt, commit_with_history
from nefia.hub.hubs import Hubs, hub_of, is_connected
from nefia.hub.peers import locks
from nefia.hub.peers.free_addresses import room_of
from nefia.hub.peers.known_peer import KnownPeer, person_name
from nefia.hub.peers.lost_keys import is_ended_key, is_lost_key, is_placeholder
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.people import comparison, obstacles
from nefia.hub.service import Tunnel
from nefia.state import commands
from nefia.state.records import Grant, GrantKind, Identity, Outcome, PeerState
from nefia.state.tunnels import group_sources, rule, validation
from nefia.state.tunnels.together import excerpt
from nefia.state.tunnels.visitors import Visitors


def check(reason: Reason, validate: Callable[..., None], *values: str) -> None:
    """Apply one of the state's rules to what a visitor has typed."""
    try:
        validate(*values)
    except InvalidArgument:
        raise refusal(reason) from None


def check_settings(owner: str, group: str) -> None:
    check("bad_owner", validation.check_owner_and_group, composed(owner), "")
    check("bad_group", validation.check_owner_and_group, "", as_stored(group))


def active_peer(directory: PeerDirectory, name: str) -> KnownPeer | None:
    """Call it in a thread, since it goes through all peers."""
    spelled = directory.spelled(name)
    named = (each for each in directory.peers if each.name == spelled)
    return next((each for each in named if each.state is PeerState.ACTIVE), None)


def _only(found: Sequence[KnownPeer]) -> KnownPeer:
    if not found:
        raise refusal("no_such_peer")
    if len(found) > 1:
        raise refusal("shared_name")
    return found[0]


@frozen
class Visit:
    """One request by the holder of `grant`. Its methods raise the errors of `portal.refusal`."""

    grant: Grant
    portal: PortalConfig
    tunnel: Tunnel
    directory: PeerDirectory
    others: list[PeerDirectory]
    """The directories of the other tunnels."""
    rules: Visitors
    hubs: Hubs
    grants: GrantActions
    attempt: Attempt

    @property
    def is_staff(self) -> bool:
        """The visitor has signed in by OpenID Connect, and is no administrator.

        The holder of an invitation is not staff either. What limits that holder is the kind of the
        grant.
        """
        return not is_admin(self.grant, self.portal.openid)

    def own_devices(self) -> list[KnownPeer]:
        return [self.directory.of_record(each) for each in self.rules.devices(self.grant)]

    def cannot_add(self, limit: int) -> Reason | None:
        """Return why the visitor may not add a device of their own, or None."""
        reason = self.rules.cannot_add(self.grant, limit, self.hubs.now())
        if reason != "disabled" and self._restricted_keys():
            return "restricted"
        return reason

    def cannot_remove(self, peer: KnownPeer) -> Reason | None:
        """Staff could otherwise remove a restricted device, and add it again without its limits."""
        if self.is_staff and peer.public_key in self._restricted_keys():
            return "restricted"
        return None

    async def cannot_add_again(self, peer: KnownPeer, limit: int) -> Reason | None:
        """Return why staff could add no device in the place of this one. It is tried on a copy."""
        if not self.is_staff:
            return None
        now = self.hubs.now()
        tunnels = self.rules.tunnels
        trial = excerpt(tunnels, [self.grant.holder], ())
        for each in self.rules.devices(self.grant):
            if each.public_key in tunnels.disabled.records:
                trial.set_disabled(commands.SetKeyDisabled(each.public_key, True), now)
        service = self.directory.service
        trial.remove(commands.RemoveTunnelPeerV4(service, peer.name, peer.public_key), now)
        if reason := evolve(self, rules=Visitors(trial)).cannot_add(limit):
            return reason
        # The address of a removed device is not free at once.
        room = await self.hubs.in_thread(lambda: room_of(self.directory, now))
        return None if room.free else "no_address"

    def obstacle(self, key: str) -> Obstacle | None:
        tunnels = self.hubs.node.machine.tunnels
        return obstacles.of_device(tunnels, self.directory.service, key, self.hubs.now())

    def _restricted_keys(self) -> set[str]:
        own = self.rules.devices(self.grant)
        return {it.public_key for it in own if comparison.is_restricted(it, self.rules.tunnels)}

    async def find(self, wanted: str) -> KnownPeer:
        """Return the peer with this name or key. For staff, only their own devices exist."""
        if self.is_staff:
            names = wanted, as_stored(wanted)
            found = [p for p in self.own_devices() if p.public_key == wanted or p.name in names]
        else:
            found = await self.hubs.in_thread(lambda: self.directory.all_called(wanted))
        return _only(found)

    async def successor(self, old_key: str) -> KnownPeer:
        """Return the peer that had this key, for the repeat of a form that has ended the key.

        No record links a key to the next. But the peer keeps its name and its person, and has a
        placeholder for a key at first. Only a handover changes the person, and its placeholder
        shows that.
        """
        record = self.directory.records.get(old_key)
        if record is None or self.is_staff:
            raise refusal("no_such_peer")
        person = self.directory.of_record(record).identity
        called = await self.hubs.in_thread(lambda: self.directory.all_called(record.name))
        own = [each for each in called if each.identity == person]
        own_without_key = [each for each in own if is_placeholder(each.public_key)]
        handed_on = [each for each in called if is_ended_key(each.public_key)]
        return _only(own_without_key or own or handed_on)

    def lock_of(self, peer: Peer | KnownPeer) -> locks.Lock | None:
        return locks.lock_of(peer, self.directory, self.others)

    def require_assignable(self, peer: KnownPeer) -> None:
        if reason := self.lock_of(peer):
            raise refusal(reason)
        if peer.identity == self.grant.holder:
            raise refusal("not_allowed")  # Nobody takes a device out of their own limits.

    def device(self, peer: Peer | KnownPeer) -> Device:
        shown = self.hubs.view(self.tunnel, peer) if isinstance(peer, KnownPeer) else peer
        profile = self.rules.tunnels.profiles.of(self.directory.service, peer.public_key)
        person = profile.identity.id if profile.identity else None
        lock = self.lock_of(peer)
        is_disabled = shown.state == PeerState.DISABLED
        openid = self.portal.openid
        is_of_provider = bool(
            openid and profile.identity and profile.identity.issuer == openid.issuer
        )
        follows_sign_ins = is_of_provider and not profile.is_expiry_fixed and not lock
        record = self.rules.tunnels.table.records.get((self.directory.service, peer.public_key))
        own_expires_ms = record.expires_ms if record and not follows_sign_ins else 0
        access = self.rules.tunnels.access.table.records.get(self.directory.service)
        return Device(
            peer=replace(shown, owner=profile.owner or None),  # The pages name the person apart.
            label=peer.name.removesuffix(f"@{person}") if person else peer.name,
            person=person,
            connected=is_connected(self.tunnel, peer.public_key),
            renews=follows_sign_ins,
            locked=lock or ("disabled" if is_disabled and self.is_staff else None),
            own_group=group_sources.own_group(profile),
            own_expires_at=self.grants.instant(own_expires_ms) if own_expires_ms else None,
            signs_in=profile.identity is not None and not profile.identity.is_local,
            is_lost=is_lost_key(peer.public_key),
            person_name=person_name(profile, self.rules.tunnels.people.records) or None,
            needs_file=is_ended_key(peer.public_key),
            reaches_nothing=access is not None and not access.rules_of(shown.group or ""),
            is_disabled=peer.public_key in self.rules.tunnels.disabled.records,
            person_state=self._person_state(profile.identity),
        )

    def _person_state(self, who: Identity | None) -> str | None:
        state = rule.standing(self.rules.tunnels.person(who), self.hubs.now()) if who else "active"
        return None if state == "active" else state

    async def unchanged(self, peer: KnownPeer) -> Changed:
        """Answer a repeat with the peer as it is now, which somebody may have changed since."""
        return Changed(self.device(peer), await self.tunnel.sync_peers())

    def changed(self, result: PeerResult) -> Changed:
        changed = Changed(self.device(result.peer), result.in_effect, result.warnings or ())
        if self.is_staff:
            return changed
        return replace(
            changed,
            regroupings=result.regroupings or (),
            handover=result.handover or None,
            may_reach=None if result.may_reach is UNSET else result.may_reach,
        )

    async def file(self) -> Callable[[Peer, str], str]:
        """Return the function that makes a peer's file, given its preshared key if that is new.

        Raises InvalidConfiguration, so call it before a key is used up.
        """
        hub = await self.hubs.in_thread(lambda: hub_of(self.tunnel, self.directory))
        require_reachable(hub)

        def text(peer: Peer, preshared: str) -> str:
            return ClientFile.of(hub, peer.client, group=peer.group).text(peer, "", preshared)

        return text

    async def add(self, asked: TunnelAdd, retry_secret: str, device_limit: int = 0) -> Handout:
        """Add a peer. With a `device_limit`, it is the person's own device."""
        name = as_stored(asked.name)
        key = asked.public_key
        file = await self.file()
        check("bad_name", validation.check_name, name)
        check_settings(asked.owner, asked.group)
        if first := self.rules.added_before(self.grant, name, key, is_own=bool(device_limit)):
            return await self._again(self.directory.of_record(first))
        receipts = Receipts(self.grant, name, retry_secret) if retry_secret else None
        if receipts and (replaced := await self._replace_lost(receipts, key)):
            return replaced
        if self.grant.public_key:  # The invitation was used, and this request is no retry.
            raise refusal("used")
        if device_limit:
            if reason := self.cannot_add(device_limit):
                raise refusal(reason)
            if any(each.name == name for each in self.own_devices()):
                raise refusal("name_taken")  # Even if it has expired, since it may be renewed.
        await self._require_unknown(key)
        if await self.hubs.in_thread(lambda: self.directory.has_name(name)):
            raise refusal("name_taken")

        async def commit(command: commands.Command, *_: object) -> Outcome:
            assert isinstance(command, commands.AddTunnelPeerV4)
            if receipts:
                await self.grants.commit(receipts.first(key))
            by_grant = commands.AddPeerByGrant(self.grant.hash, command, device_limit, True)
            return await self.grants.commit(by_grant)

        added = await PeerAdmin(self.hubs, commit).add(
            replace(asked, service=self.directory.service)
        )
        return self._handout(added.peer, file(added.peer, ""), in_effect=added.in_effect)

    async def replace_file(self, key: str, retry_secret: str) -> Handout:
        """Use a link for a new file, which gives its peer this key."""
        link = self.grant
        if first := self.rules.added_before(link, link.name, key, is_own=False):
            return await self._again(self.directory.of_record(first))
        name = device_name(link, self.rules.tunnels)
        receipts = Receipts(link, name, retry_secret) if retry_secret else None
        if link.kind is GrantKind.INVITATION:
            peer = await self.find(link.replaces)
            return await self._rotate(peer, key, receipts.first(key) if receipts else None)
        if receipts and (replaced := await self._replace_lost(receipts, key)):
            return replaced
        raise refusal("used")

    async def _replace_lost(self, receipts: Receipts, key: str) -> Handout | None:
        """Give `key` to the peer whose key this browser has just made, unless it has connected."""
        peer = await self.hubs.in_thread(lambda: active_peer(self.directory, receipts.name))
        if peer is None:
            return None
        old = peer.public_key
        receipt = receipts.following(old, key, self.rules.tunnels.grants, self.hubs.now())
        if receipt is None:
            return None
        if old == key:
            return await self._again(peer)
        await self.tunnel.sync_peers()  # The hub may have had a handshake since it was last read.
        if self.hubs.heard(self.tunnel, peer.name, old).latest_handshake:
            return None
        return await self._rotate(peer, key, receipt)

    async def rotate(self, wanted: str, key: str, retry_secret: str) -> Handout:
        """A key that is revoked finds no peer, unless this browser has just replaced it."""
        if first := await self._rotated_before(wanted, key):
            return await self._again(first)
        old = self.directory.records.get(wanted)
        if old and old.is_removed and retry_secret:
            receipts = Receipts(self.grant, old.name, retry_secret)
            if replaced := await self._replace_lost(receipts, key):
                return replaced
        peer = await self.find(wanted)
        receipt = Receipts(self.grant, peer.name, retry_secret).first(key) if retry_secret else None
        return await self._rotate(peer, key, receipt)

    async def _rotate(
        self, peer: KnownPeer, key: str, receipt: commands.AddGrant | None = None
    ) -> Handout:
        file = await self.file()
        changer = self.changer(peer)
        if self.is_staff and (reason := self.rules.cannot_make_key(self.grant, self.hubs.now())):
            raise refusal(reason)
        await self._require_unknown(key)
        if receipt:
            await self.grants.commit(receipt)
        preshared_key = self._preshared_key(key) if peer.has_preshared_key else ""
        service = self.directory.service
        done = await changer.rotate(
            TunnelRotate(peer.public_key, service, public_key=key, preshared_key=preshared_key)
        )
        return self._handout(done.peer, file(done.peer, preshared_key), in_effect=done.in_effect)

    async def _rotated_before(self, wanted: str, key: str) -> KnownPeer | None:
        """Return the peer if an earlier attempt has given it `key`. `wanted` may be its old key."""
        service = self.directory.service
        records = self.directory.registry.peers
        old = records.get((service, wanted))
        new = records.get((service, key))
        name = old.name if old and old.is_removed else wanted
        if new is None or new.is_removed or new.name not in (name, as_stored(name)):
            return None
        if self.is_staff and new not in self.rules.devices(self.grant):
            return None
        return await self.find(key)

    async def _again(self, peer: KnownPeer) -> Handout:
        """Repeat the answer to a change that was made already."""
        shown = self.hubs.view(self.tunnel, peer)
        preshared_key = ""
        if peer.has_preshared_key:
            derived = self._preshared_key(peer.public_key)
            record = self.directory.registry.peers[self.directory.service, peer.public_key]
            if self.directory.sealed(derived, peer.public_key) == record.sealed_key:
                preshared_key = derived
        in_effect = await self.tunnel.sync_peers() and not self.tunnel.is_left_out(peer.public_key)
        return self._handout(shown, (await self.file())(shown, preshared_key), in_effect=in_effect)

    def _handout(self, peer: Peer, config: str, *, in_effect: bool) -> Handout:
        return Handout(
            name=peer.name,
            public_key=peer.public_key,
            addresses=peer.allowed_ips,
            expires_at=peer.expires_at,
            config=config,
            in_effect=in_effect,
            obstacle=self.obstacle(peer.public_key),
        )

    def _preshared_key(self, public_key: str) -> str:
        """Derive the preshared key that goes with a peer's new public key.

        A retry with the same grant derives the same key, so the portal never has to hand out a
        stored preshared key.
        """
        secret = self.directory.hub.private_key
        purpose = f"portal {self.grant.hash} {public_key}"
        return b64encode(hmac.digest(secret.encode(), purpose.encode(), "sha256")).decode()

    async def _require_unknown(self, key: str) -> None:
        check("bad_key", validation.check_public_key, key)
        is_all_zeros = not any(b64decode(key))
        if is_all_zeros:  # No private key belongs to it, so it would only use up a link.
            raise refusal("bad_key")
        everywhere = self.directory, *await self.hubs.other_directories(self.tunnel, strict=True)
        in_files = await self.hubs.in_thread(lambda: any(d.file_has(key) for d in everywhere))
        if in_files or self.rules.tunnels.knows(key):
            raise refusal("key_known")

    def changer(self, peer: KnownPeer) -> PeerAdmin:
        """Return what changes this peer on the visitor's behalf, if the visitor may."""
        if reason := self.device(peer).locked:
            raise refusal(reason)
        return self._changer(peer)

    def disabler(self, peer: KnownPeer) -> PeerAdmin:
        """Like `changer`, for an administrator who disables a peer. That may be a stolen router."""
        return self._changer(peer) if self.lock_of(peer) == "routed" else self.changer(peer)

    def _changer(self, peer: KnownPeer) -> PeerAdmin:
        record = self.directory.registry.peers.get((self.directory.service, peer.public_key))

        async def commit(
            command: commands.Command, _: str, history: Sequence[Happening]
        ) -> Outcome:
            assert isinstance(command, commands.PeerChange)
            if self.grant.kind is GrantKind.USED_INVITATION:
                # The state lets only sign-ins change peers. This fails if the old key is gone.
                assert isinstance(command, commands.RotateTunnelKey)
                return await self.grants.commit(command)
            is_own_device = peer.identity == self.grant.holder
            by_grant = commands.ChangePeerByGrant(
                by=self.grant.hash,
                change=command,
                allowed_ips=record.allowed_ips if record else (),
                is_staff=self.is_staff,
                names_people=not is_own_device,
            )
            return await commit_with_history(
                self.hubs, [by_grant], history, self.attempt.request_id
            )

        return PeerAdmin(self.hubs, commit)
