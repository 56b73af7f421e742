"""Decides whether a name or an email address stands for somebody who is known already.

One human must not get two identities, since a suspension ends the access of only one. But two
humans must not get one identity either, since they would share its group. So a new guest is either
certainly a known person, or *alike* some people and in doubt, or new. Everything that can add a
guest asks `KnownPeople.match`, which is the only comparison of names. It never decides access: an
administrator can answer that the guest is a *namesake*, who then gets a subject of their own.
"""

import re
import unicodedata
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from nefia.api.hub.subjects import ADDRESS, is_address
from nefia.base.errors import Conflict
from nefia.base.text import listed
from nefia.config.tunnel.peer_names import as_name, composed
from nefia.hub.peers.person_names import is_guest_added_as, names_of, typed_subject
from nefia.state.records import Person
from nefia.state.tunnels import rule

_APOSTROPHES = re.compile("['\N{RIGHT SINGLE QUOTATION MARK}]")
_NUMBER = re.compile(r" \(\d+\)$")
"""Ends the subject of a guest whose name or address was another guest's subject already."""
_IMPERSONAL = re.compile(
    r"(?:laptop|notebook|desktop|pc|mac|macbook|phone|iphone|mobile|android|tablet|ipad|router"
    r"|device|loaner|spare|guest|home|work|old|new)?\d*|."
)
"""The words of a device's name that say nothing about whose it is."""
_BASE_LETTERS = str.maketrans("øłđðħ\N{LATIN SMALL LETTER DOTLESS I}", "olddhi")
"""Unicode does not divide these into a letter and an accent."""
_SPELLED_OUT = str.maketrans(
    {"ä": "ae", "æ": "ae", "ö": "oe", "ø": "oe", "œ": "oe", "ü": "ue", "å": "aa", "þ": "th"}
)


class Match(NamedTuple):
    same: Person | None
    """The known person who is certainly meant."""
    alike: list[Person]
    """Otherwise the people who may be meant, which only an administrator can tell."""


class KnownPeople:
    """Build it in a thread, since it goes through all people."""

    def __init__(self, people: Iterable[Person], now: int) -> None:
        self._now = now
        self._by_likeness: defaultdict[Hashable, list[Person]] = defaultdict(list)
        self._by_id: dict[str, Person] = {}
        for each in people:
            self.add(each)

    def add(self, person: Person) -> None:
        """Let the later rows of a list find the person of an earlier row."""
        self._by_id[person.id] = person
        subject = typed_subject(person.identity)
        forms = _forms(*names_of(person), _NUMBER.sub("", subject))
        for likeness in {it for text in forms for it in _likenesses_offered(text)}:
            self._by_likeness[likeness].append(person)
        if person.identity.is_local:
            self._by_likeness["subject", subject].append(person)

    def match(self, subject: str, name: str = "") -> Match:
        """`subject` would identify the guest: an email address, or else the name.

        * Anybody is meant by their id.
        * Somebody who is not active is meant by their subject, their name and each former name.
        * An active guest is meant by their subject, and by the name that a renaming gave them.
        * Staff choose their own names, so an active person at the provider is only ever alike.

        Case and the signs between words make no difference. The same words in another order or
        with ü as u or ue are alike, and so are Ann Roe, ann.roe@example.com and ann-roe-phone.

        Up to 0.11.0, a list made the subject from the device's name. That has at most 40 characters
        and no `+`, so an address is alike each guest whose subject may have come from it.
        """
        sought = {it for text in _forms(subject, name) if text for it in _likenesses_sought(text)}
        if is_address(subject):
            sought.add(("subject", as_name(subject.lower())))
        found = {person for it in sought for person in self._by_likeness.get(it, ())}
        alike = sorted(found, key=lambda person: (self._is_active(person), person.name, person.id))
        exact = [each for each in alike if is_guest_added_as(each.identity, subject)]
        if not exact and (identified := self._by_id.get(_spelling(subject))):
            return Match(identified, [])
        same = exact or [each for each in alike if _spelling(subject) in self._spellings(each)]
        return Match(same[0], []) if same else Match(None, alike)

    def called(self, name: str) -> list[Person]:
        """Return everybody who has or had exactly this name, also in a list's earlier rows."""
        alike = self._by_likeness.get(_words(name), ())
        return [each for each in alike if composed(name) in map(composed, names_of(each))]

    def _is_active(self, person: Person) -> bool:
        return rule.standing(person, self._now) == "active"

    def _spellings(self, person: Person) -> set[str]:
        if not self._is_active(person):
            return set(map(_spelling, names_of(person)))
        if not person.identity.is_local:
            return set()
        subject = _spelling(typed_subject(person.identity))
        if person.former_names:
            return {subject, _spelling(person.name)}
        return {subject}


@lru_cache(maxsize=1024)
def _spelling(text: str) -> str:
    """A list makes the subject Tom-OHara from Tom O'Hara. In an address, every sign counts."""
    folded = unicodedata.normalize("NFKC", text).casefold()
    if ADDRESS.fullmatch(folded):
        return folded
    return " ".join(re.split(r"[\s,-]+", _APOSTROPHES.sub("", folded))).strip()


def _forms(*texts: str) -> list[str]:
    """Return the texts, and Mueller besides Müller. `_words` takes care of Muller."""
    with_accents = (each for each in texts if not each.isascii())
    return [*texts, *(_spelling(each).translate(_SPELLED_OUT) for each in with_accents)]


def _words(text: str) -> str:
    letters = unicodedata.normalize("NFKD", _spelling(text)).translate(_BASE_LETTERS)
    plain = "".join([each for each in letters if not unicodedata.combining(each)])
    return " ".join(sorted(re.findall(r"[^\W_]+", plain))) or plain


def _likenesses_offered(text: str) -> Iterator[Hashable]:
    yield _words(text)
    if address := ADDRESS.fullmatch(text):
        yield "mailbox", _words(address[1])


def _likenesses_sought(text: str) -> Iterator[Hashable]:
    """A mailbox is alike a name, but not the same mailbox at another company."""
    yield _words(text)
    if address := ADDRESS.fullmatch(text):
        yield _words(address[1])
    else:
        yield "mailbox", _words(text)
        yield " ".join(_personal_words(text))


def _own_words(text: str) -> list[str]:
    address = ADDRESS.fullmatch(text)
    return _words(address[1] if address else text).split()


def _personal_words(text: str) -> list[str]:
    return [each for each in _own_words(text) if not _IMPERSONAL.fullmatch(each)]


def described(person: Person, now: int) -> str:
    """Return enough for an administrator to recognize the person."""
    facts = [person.id]
    shown_names = map(_spelling, (person.name, *person.former_names[-1:]))
    subject = typed_subject(person.identity)
    if person.identity.is_local and _spelling(subject) not in shown_names:
        facts.append(subject)
    if person.former_names:
        facts.append(f"formerly {person.former_names[-1]}")
    if (standing := rule.standing(person, now)) != "active":
        facts.append("deleted" if person.is_deleted else standing)
    return f"{person.name} ({', '.join(facts)})"


def is_known(
    name: str,
    person: Person,
    now: int,
    hint: str = "",
    for_another: str = "run nefia person add NAME --namesake",
) -> Conflict:
    """Return the error for a name that stands for this person. `hint` is for an active one."""
    if person.is_suspended:
        hint = f"nefia person resume {person.id} admits them again"
    elif rule.standing(person, now) != "active":
        hint = f"see nefia person show {person.id}"
    hints = filter(None, (hint, f"for somebody else, {for_another}"))
    message = f"{name} is known already as {described(person, now)}"
    return Conflict(message, changed=False, hint="; ".join(hints), reason="known_person")


def is_shared(name: str, people: Collection[Person], now: int) -> Conflict:
    """Return the error for a name that several people have or had."""
    choices = listed(sorted(described(each, now) for each in people))
    return Conflict(
        f"{len(people)} people have or had the name {name}",
        changed=False,
        hint=f"give one of their ids instead of the name: {choices}",
        reason="namesakes",
    )


def is_in_doubt(name: str, alike: Iterable[Person], now: int, hint: str = "") -> Conflict:
    people = listed([described(each, now) for each in alike])
    message = f"{name} may be the same person as {people}"
    return Conflict(message, changed=False, hint=hint, reason="alike")
