"""Finds the people whose restrictions would not follow them to another issuer.

A person is identified by their issuer and subject. Ann has been removed, but still has her account.
If the provider moves to another address, she signs in as a new person, whom nothing keeps out. Her
record is *left behind*, until `nefia person move` gives it her new identity.
"""

from nefia.state.records import Identity, Person
from nefia.state.tunnels.rule import PersonRecords


def restricted(records: PersonRecords) -> list[Identity]:
    """Return the provider's people whom an administrator has suspended or restricted."""
    return [each.identity for each in records.values() if _is_restricted(each)]


def left_behind(records: PersonRecords, issuer: str) -> list[Identity]:
    """Return who could shed a restriction by signing in at `issuer`."""
    return [who for who in restricted(records) if who.issuer != issuer]


def _is_restricted(person: Person) -> bool:
    if person.identity.is_local or person.has_moved:
        return False
    has_limit = person.device_limit is not None
    return bool(person.is_suspended or person.group or person.expires_ms or has_limit)
