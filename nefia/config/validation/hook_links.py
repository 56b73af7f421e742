"""Finds the interfaces that a tunnel's hooks name and this machine lacks.

iptables accepts `-o eth0` on a machine whose link is `ens18`. The tunnel starts there, and the rule
never matches. Only plain commands that always run are read: no variable, condition or script.
"""

import os
import re
import shlex
import socket
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from nefia.api.remarks.hooks import HookLinkMissing
from nefia.config.kinds import kind_of
from nefia.config.schema.services import ServiceConfig
from nefia.config.validation.programs import KEYWORDS

_NAME = r"(\w[\w.-]{0,14})"
_IPTABLES = r"ip6?tables(?:-nft|-legacy)?"
_FORMS = {
    _IPTABLES: rf"(?<!!) (?:-[io] |--(?:in|out)-interface[ =]){_NAME}(?= |$)",
    "nft": rf'\b[io]if(?:name)? \\?"?(?!(?:v?map|eq|ne|not)\b|\d+\b){_NAME}(?=[\\" ;]|$)',
    "ufw": rf" (?:in|out) on {_NAME}(?= |$)",
    "ip|tc": rf" (?:dev|iif|oif|add link) {_NAME}(?= |$)",
    "sysctl": r" net\.ipv[46]\.conf\.(?!all\.|default\.)([\w-]{1,15})\.",
}
"""How each program is given an interface. A negated name and a wildcard do not match."""
_UNLESS_PRESENT = re.compile(rf"[\w/]*{_IPTABLES}\s(?:[^;|&]*\s)?-C\s(?:[^;|&]|>&|&>)*\|\|")
"""The first half of `iptables -C RULE || iptables -A RULE`."""
_CONTROL = frozenset({*KEYWORDS, "(", "for", "case", "exit", "return", "set"})
"""With one of these words in a hook, its other commands may not run."""
_DEVICE = (" dev ", " link ")
_IN_NAMESPACE = re.compile(r"(?:ip|tc) (?:.* )?(?:-n|-?netns) ")
_MAKES_LINK = re.compile(
    r"\b(?:(?:link|tuntap|tunnel) +add|addbr|wg-quick +up) +"
    rf"(?:(?:link|mode) +\S+ +)?(?:(?:name|dev) +)?{_NAME}"
)


class _Mention(NamedTuple):
    """One place where a hook's command names an interface."""

    interface: str
    before: str
    after: str
    """The rest of the command, on both sides of the name."""

    @property
    def is_rule(self) -> bool:
        """True if the command succeeds even without the interface, as an iptables rule does."""
        return not re.search(r" (?:dev|link) $|^sysctl |^nft .*\b[io]if \W*$", self.before)

    def is_among(self, links: set[str]) -> bool:
        """Return whether the interface exists. `links` has the main names of this machine's links.

        `ip` and `tc` also accept an altname for a device, while a firewall's rule does not.
        """
        if self.interface in links:
            return True
        try:
            return self.before.endswith(_DEVICE) and socket.if_nametoindex(self.interface) > 0
        except OSError:
            return False


def missing_links(node_id: str, services: Sequence[ServiceConfig]) -> list[HookLinkMissing]:
    """Return one fault for each tunnel and missing interface. Blocks."""
    try:
        links = {name for _, name in socket.if_nameindex()}
    except OSError:
        return []
    hooks = {each.name: [*kind_of(each).start_scripts()] for each in services}
    made = {each.created_interface for each in services if each.created_interface}
    for service in services:
        for _, hook in hooks[service.name]:
            made.update(_MAKES_LINK.findall(hook))
    return [
        HookLinkMissing(node_id or "this machine", service, stage, interface)
        for service in hooks
        for interface, stage in _missing_in(hooks[service], links, made).items()
    ]


def _missing_in(
    hooks: Sequence[tuple[str, str]], links: set[str], made: set[str]
) -> dict[str, str]:
    """Map each missing interface to the stage that names it, such as `PostUp`.

    `links` exist now, and the services create the interfaces in `made`. A file for different
    machines may have the same rule twice, with `-o eth0` and with `-o ens18`. These are *variants*,
    and it is enough that one of their interfaces exists.
    """
    variants: defaultdict[tuple[str, str, str], list[_Mention]] = defaultdict(list)
    for stage, hook in hooks:
        for each in _mentions(hook):
            if each.interface not in ("lo", *made):
                variants[stage, each.before, each.after].append(each)
    missing: dict[str, str] = {}
    for (stage, _, _), mentions in variants.items():
        if not any(each.is_rule and each.is_among(links) for each in mentions):
            missing |= {it.interface: stage for it in mentions if not it.is_among(links)}
    return missing


def _mentions(hook: str) -> Iterator[_Mention]:
    for words in _plain_commands(_UNLESS_PRESENT.sub("", hook)):
        if words[0] == "sudo" and len(words) > 1:
            words = words[1:]
        program = os.path.basename(words[0])
        command = " ".join([program, *(it if _is_plain(it, program) else "?" for it in words[1:])])
        for programs, form in _FORMS.items():
            if re.fullmatch(programs, program) and not _IN_NAMESPACE.match(command):
                for found in re.finditer(form, command):
                    yield _Mention(found[1], command[: found.start(1)], command[found.end(1) :])


def _plain_commands(hook: str) -> Iterator[list[str]]:
    """Yield the commands of a hook that always run, and whose failure it does not expect."""
    lexer = shlex.shlex(hook, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    try:
        words = [*lexer]
    except ValueError:  # A quote is not closed, which bash reports.
        return
    chains = _split(words, (";",))
    for chain in chains:
        if chain[0] in _CONTROL:
            return
        if "||" not in chain and "(" not in chain:
            commands = _split(chain, ("&&", "|"))
            # In `a && b; c`, b may never run. But the last chain gives the hook its exit status.
            yield from commands if chain is chains[-1] else commands[:1]


def _split(words: list[str], operators: tuple[str, ...]) -> list[list[str]]:
    groups = groupby(words, lambda word: word in operators)
    return [[*group] for is_operator, group in groups if not is_operator]


def _is_plain(word: str, program: str) -> bool:
    """Return whether an argument should be searched for the name of an interface.

    An argument with spaces is taken for a comment, except for nft, which gets whole rules that way.
    """
    if "$" in word or "`" in word:
        return False
    return program == "nft" or " " not in word
