"""Stores passkeys, and signs their holders in. They are too few to count against the limit."""

from msgspec.structs import replace

from nefia.api.hub.passkeys import MAX_PASSKEYS, MAX_PASSKEYS_PER_PERSON
from nefia.state.commands import AddPasskey, ChangePerson, RevokePasskeys, UsePasskey
from nefia.state.records import Denial, GrantKind, Identity, Outcome, Passkey, Refusal, SweepOutcome
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People


class Passkeys:
    def __init__(self, tunnels: Tunnels) -> None:
        self.table = tunnels.of(Passkey)
        self._grants = tunnels.grants
        self._people = People(tunnels)

    def has_room(self, holder: Identity) -> bool:
        own = self._people.passkeys(holder)
        return len(own) < MAX_PASSKEYS_PER_PERSON and len(self.table.records) < MAX_PASSKEYS

    def add(self, command: AddPasskey, now: int) -> Outcome:
        passkey = command.enrolled
        link = self._grants.get(command.sign_in.by, now, GrantKind.LINK)
        if link is None or not link.may_enrol:
            return Denial("bad_link")
        if passkey.id in self.table.records:  # Otherwise one person could replace another's.
            return Denial("bad_passkey")
        if not self.has_room(passkey.holder):
            return Denial("passkeys_full")
        # With a record, the holder can be found and suspended after the last sign-in has ended.
        named = self._people.change(ChangePerson(passkey.holder, passkey.holder.subject), now)
        if isinstance(named, Refusal):
            return named
        return self._sign_in(command, replace(passkey, created_ms=now, used_ms=now), now)

    def use(self, command: UsePasskey, now: int) -> Outcome:
        passkey = self.table.records.get(command.sign_in.grant.passkey)
        if passkey is None:
            return Denial("no_passkey")
        if command.challenged_ms <= passkey.used_ms:  # So an answer works only once.
            return Denial("old_challenge")
        if passkey.sign_count and command.sign_count <= passkey.sign_count:
            return Denial("copied_passkey")
        used_ms = max(now, command.challenged_ms)
        used = replace(passkey, sign_count=command.sign_count, used_ms=used_ms)
        return self._sign_in(command, used, now)

    def _sign_in(self, command: AddPasskey | UsePasskey, passkey: Passkey, now: int) -> Outcome:
        outcome = self._people.add_grant(command.sign_in, now)
        if not isinstance(outcome, Denial):
            self.table.store(passkey)
        return outcome

    def revoke(self, command: RevokePasskeys, now: int) -> Outcome:
        if self._grants.is_signed_out(command.by, now):
            return Denial("signed_out")
        stored = self.table.records.values()
        ids = {it.id for it in stored if command.who in (it.id, it.holder.id, it.holder.subject)}
        for each in ids:
            self.table.remove(each)
        for grant in self._grants.sign_ins(now):
            if grant.passkey in ids:
                self._grants.remove(grant.hash)
        return SweepOutcome(len(ids), len(ids), None)
