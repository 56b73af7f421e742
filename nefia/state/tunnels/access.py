"""The access rules of tunnels. They need feature level 4.

A tunnel is restricted for as long as it has a record, even one without rules. Only switching the
rules off deletes the record, so revoking the last rule does not open a tunnel.
"""

from itertools import product

from msgspec.structs import replace

from nefia.base.errors import Conflict, InvalidArgument, NotFound, TooLarge
from nefia.state.commands import AllowAccess, EndAccess, RevokeAccess, SetAccess
from nefia.state.records import (
    AccessPolicy,
    AccessRule,
    Denial,
    Outcome,
    PolicyBase,
    Refusal,
    TimeOutcome,
    TunnelAccess,
    UnusedNames,
)
from nefia.state.tables import KeyedTable
from nefia.state.tunnels.grants import Grants
from nefia.state.tunnels.validation import MAX_RESTRICTED_TUNNELS


class Access:
    """The rules of all tunnels. They are too few to count against the state limit."""

    def __init__(self, grants: Grants) -> None:
        self._grants = grants
        self.table = KeyedTable(TunnelAccess)
        self.unused_names = KeyedTable(UnusedNames)
        self.bases = KeyedTable(PolicyBase)

    def policy_of(self, service: str) -> AccessPolicy:
        record = self.table.records.get(service) or self.unused_names.records.get(service)
        return record.policy if record else AccessPolicy()

    def set(self, command: SetAccess, now: int) -> Outcome:
        if self._grants.is_signed_out(command.by, now):
            return Denial("signed_out")
        before = self.policy_of(command.service)
        try:
            command.check()
            if command.replaces != before.digest:
                raise Conflict("The access rules were changed meanwhile. Try again.")
            self._store(command.service, command.policy)
        except (Conflict, InvalidArgument, TooLarge) as error:
            return Refusal(error.code, error.message)
        self._store_base(command, before)
        return TimeOutcome()

    def _store_base(self, command: SetAccess, before: AccessPolicy) -> None:
        service = command.service
        old = self.bases.records.get(service)
        if old is None and len(self.bases.records) >= MAX_RESTRICTED_TUNNELS:
            return
        if not command.source:
            return
        base = old or PolicyBase(service, before)
        if command.source == "file":
            # A fresh checkout must not outdate somebody's edit.
            if not base.saved_at or base.policy != command.policy:
                base = replace(base, saved_at=command.saved_at)
            base = replace(base, policy=command.policy, file_id=command.file_id)
        if command.closes:
            base = replace(base, before_closing=before)
        self.bases.store(base)

    def _store(self, service: str, policy: AccessPolicy) -> None:
        """Raises TooLarge."""
        known = {*self.table.records, *self.unused_names.records}
        is_new = service not in known and policy != AccessPolicy()
        if is_new and len(known) >= MAX_RESTRICTED_TUNNELS:
            raise TooLarge(f"{MAX_RESTRICTED_TUNNELS} tunnels have access rules.")
        if service in self.unused_names.records:
            self.unused_names.remove(service)
        if record := TunnelAccess.of(service, policy):
            self.table.store(record)
            return
        if service in self.table.records:
            self.table.remove(service)
        if policy.names:
            self.unused_names.store(UnusedNames(service, policy.names))

    def change(self, command: AllowAccess | RevokeAccess | EndAccess, _: int) -> Outcome:
        """Apply a command of feature levels 4 to 7."""
        service = command.service
        stored = self.table.records
        old = stored.get(service) or TunnelAccess(service)
        try:
            command.check()
            match command:
                case AllowAccess():
                    if service not in stored and len(stored) >= MAX_RESTRICTED_TUNNELS:
                        raise TooLarge(f"{MAX_RESTRICTED_TUNNELS} tunnels have access rules.")
                    self.table.store(_with_rules(old, command))
                case RevokeAccess():
                    self.table.store(_without_rules(old, command))
                case EndAccess() if service in stored:
                    self.table.remove(service)
        except (InvalidArgument, NotFound, TooLarge) as error:
            return Refusal(error.code, error.message)
        return TimeOutcome()


def _with_rules(old: TunnelAccess, command: AllowAccess) -> TunnelAccess:
    """Raises TooLarge."""
    pairs = product(command.targets, command.ports or ("",))
    rules = {*old.rules, *(AccessRule(command.group, *pair) for pair in pairs)}
    default = command.default or old.default
    new = replace(old, default=default, rules=tuple(sorted(rules)))
    new.check()
    return new


def _without_rules(old: TunnelAccess, command: RevokeAccess) -> TunnelAccess:
    """Raises NotFound for a target or port without a rule, which may be a typo."""
    revoked: set[AccessRule] = set()
    own = [rule for rule in old.rules if rule.group == command.group]
    for to, ports in product(command.targets or ("",), command.ports or ("",)):
        found = {rule for rule in own if to in ("", rule.to) and ports in ("", rule.ports)}
        if not found:
            which = " ".join(filter(None, (to, ports))) or "anything"
            raise NotFound(f"{command.group} has no rule for {which}.")
        revoked |= found
    return replace(old, rules=tuple([rule for rule in old.rules if rule not in revoked]))
