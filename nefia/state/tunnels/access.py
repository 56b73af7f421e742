"""The access rules of tunnels. They need feature level 4.

A tunnel is restricted for as long as it has a record, even one without rules. Only `EndAccess`
deletes the record, so neither revoking the last rule nor a restore opens a tunnel.
"""

from __future__ import annotations

from itertools import product

from msgspec.structs import astuple, replace

from nefia.base.errors import InvalidArgument, NotFound, TooLarge
from nefia.state.commands import AllowAccess, EndAccess, RevokeAccess
from nefia.state.records import AccessRule, Outcome, Refusal, TimeOutcome, TunnelAccess
from nefia.state.tables import KeyedTable
from nefia.state.tunnels.validation import MAX_RESTRICTED_TUNNELS


class Access:
    """The rules of all tunnels. They are too few to count against the state limit."""

    def __init__(self) -> None:
        self.table = KeyedTable(TunnelAccess)

    def change(self, command: AllowAccess | RevokeAccess | EndAccess, _: int) -> Outcome:
        service, stored = command.service, self.table.records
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
    new = TunnelAccess(old.service, default, tuple(sorted(rules, key=astuple)))
    new.check()
    return new


def _without_rules(old: TunnelAccess, command: RevokeAccess) -> TunnelAccess:
    """Raises NotFound for a target or port without a rule, which may be a typo."""
    revoked: set[AccessRule] = set()
    own = old.rules_of(command.group)
    for to, ports in product(command.targets or ("",), command.ports or ("",)):
        found = {rule for rule in own if to in ("", rule.to) and ports in ("", rule.ports)}
        if not found:
            which = " ".join(filter(None, (to, ports))) or "anything"
            raise NotFound(f"{command.group} has no rule for {which}.")
        revoked |= found
    return replace(old, rules=tuple([rule for rule in old.rules if rule not in revoked]))
