"""The texts by which people name a person, for the search and for a device's owner."""

from nefia.api.hub.subjects import as_typed
from nefia.state.records import Identity, Person


def typed_subject(who: Identity) -> str:
    """Return a person's subject as people type it. See `api.hub.subjects`."""
    return as_typed(who.subject) if who.is_local else who.subject


def is_guest_added_as(who: Identity | None, text: str) -> bool:
    return who is not None and who.is_local and text in (who.subject, as_typed(who.subject))


def names_of(person: Person) -> set[str]:
    """Return each name that the person has or had, and their subject as stored and as typed."""
    return {*person.all_names, typed_subject(person.identity)}
