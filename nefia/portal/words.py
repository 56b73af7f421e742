"""Puts states, times and refusals into words for people who do not know nefia."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime

from attrs import define

from nefia.api.hub import access
from nefia.api.hub.access import case_advice
from nefia.api.hub.access_entries import RuleEntry
from nefia.api.hub.grants import Obstacle
from nefia.api.hub.machines import Machine
from nefia.api.hub.people import LOST, Person, PersonDevice
from nefia.api.hub.portal import REFUSALS, Device, Groups
from nefia.base.errors import NefiaError
from nefia.base.text import format_size, listed
from nefia.portal.times import Times

SEED_GONE = (
    "That page was out of date, so this attempt has changed nothing. If you have sent its form "
    "before, that may have worked, but its answer cannot be shown again. To go ahead, press the "
    "button once more. If this message comes back, allow cookies for this site."
)
KEY_SEED_GONE = (
    "That page was out of date, so this attempt has changed nothing. A key is shown only once. If "
    "you have saved it, you are done. If you have lost it, give the device a new key. If you have "
    "not seen one yet, allow cookies for this site and press the button once more."
)
UNDONE = "This form was sent before, and somebody has undone its change since. It was not repeated."
OTHER_KEY = "the device has got a new key or was removed"
NAME_PASSED_ON = (
    "Nothing was changed: since this device has expired, another has got its name or its address. "
    "If it is the name, rename this device first. Otherwise remove it, and add it again."
)
CHANGES = {
    "name": "the name has changed",
    "group": "the group has changed",
    "expires": "the last day has changed",
    "device_limit": "the limit of devices has changed",
    "state": "the status has changed",
    "devices": "the person's devices have changed",
    "invitations": "the open invitations have changed",
    "link": "the device's open link has changed",
    "namesakes": "the people of this name have changed",
    "cannot_add": "your right to add another device has changed",
}
"""What to say of each fact that a form remembers, once it no longer holds."""
NOT_IN_EFFECT = "This is not in effect yet. It will be as soon as the VPN server has applied it."
REACHES_NOTHING = (
    "The access rules let this device reach nothing, since they open nothing to its group, or to "
    "devices without one."
)
OBSTACLES: dict[Obstacle, str] = {
    "removed": "This device was removed or has got another key, so this file does not connect.",
    "disabled": "This device is disabled, so it does not connect.",
    "expired": "The access of this device has ended, so it does not connect.",
    "reaches_nothing": REACHES_NOTHING,
}
CANNOT_ADD_AGAIN = {
    "limit": "Even without it, you have as many devices as you may.",
    "disabled": "An administrator has disabled another device of yours.",
    "restricted": "An administrator has set a group or a last day for another device of yours.",
    "too_often": "You have replaced or removed too many keys, and must wait for up to a day.",
    "no_address": "The VPN has no free address left, and this device's does not become free now.",
}
LOST_GROUP = (
    "It has lost its group, as when it changes hands, and reaches nothing until it or its person "
    "gets a group."
)
LOST_GROUPS = (
    "A device can lose its group, as when it changes hands. The access rules then open nothing to "
    "it, until it or its person gets a group."
)
_NAME_RULE = "letters, digits and . _ @ -, beginning with a letter or digit."
_OF_FIELDS = {
    "bad_name": ("name", f"Use a short name of {_NAME_RULE}"),
    "person_exists": ("name", "A person has this name. Choose another, or invite from their page."),
    "name_taken": ("name", "A device has this name already. Choose another."),
    "name_invited": ("name", "Somebody else's open invitation has this name. Choose another."),
    "bad_key": (
        "public_key",
        "This is not a WireGuard key. A key has 44 characters and ends in =.",
    ),
    "key_known": ("public_key", "This key is or was in use. Make a new one."),
    "bad_owner": ("", "Use one line of ordinary text."),
    "other_hands": (
        "keep_key",
        "A new name does not end the former user's copy of the file. To hand a device on, give it "
        "to another person on its page.",
    ),
    "bad_group": ("group", f"Use up to 40 {_NAME_RULE}"),
    "bad_device_group": ("device_group", f"Use up to 40 {_NAME_RULE}"),
}
_OF_FORMS = {
    "needs_expiry": "This person's other devices each have a last day, which would not bind this "
    "one. Set when their access ends, or how long this device lasts.",
    "needs_group": "This person has no group yet, which their company account decides. "
    "Have them sign in once, or give them a group.",
    "no_address": "The VPN has no free address left. Whoever runs it needs to make room.",
    "routed": "Whole networks are reached through this device. An administrator can disable it "
    "here. Everything else, also enabling it again, is done on the command line.",
    "shared": "This device also belongs to another tunnel, so it can be changed only on the "
    "command line.",
    "in_file": "This device is written in the tunnel's file, which holds no person, group or end "
    "of access. On the command line, nefia tunnel import moves it to the cluster.",
    "disabled": "An administrator has disabled a device of yours. Ask them to enable or remove it.",
    "restricted": "An administrator has set a group or a last day for a device of yours. Ask them "
    "to remove it, or to invite another. If it is lost, give it a new key.",
}
_NOT_OF_FORMS = ("signed_out", "bad_link", "used", "not_allowed", "no_such_peer")

_STATES = {
    "active": ("", "Not connected"),
    "disabled": ("bad", "Disabled"),
    "expired": ("warn", "Expired"),
    "removed": ("bad", "Removed"),
    "left_out": ("warn", "Cannot connect"),
}
STANDINGS = {
    "active": "Active",
    "suspended": "Suspended",
    "refused": "Refused",
    "expired": "Expired",
    "deleted": "Deleted",
}
ROLES = {"hub": "Hub", "standby": "Standby", "witness": "Witness", "joining": "Joining"}
BARRED = {
    "suspended": "An administrator has ended this person's access. None of their devices, "
    "sign-ins or invitations works.",
    "refused": "The company account is no longer admitted. Access returns once it is.",
    "expired": "This person's last day has passed. A later day brings their access back.",
    "deleted": "This person is deleted, and stays refused. Resume brings them back.",
}
_GROUP_SOURCES = {
    "person": "is set for the person",
    "device": "is set for the device",
    "provider": "comes from the company account",
}
_UNITS = (("day", 86_400), ("hour", 3_600), ("minute", 60))


@define
class Invalid(Exception):
    """What is wrong with a field, or with the whole form if `field` is empty."""

    field: str
    text: str


def reason_of(error: NefiaError) -> str:
    """Return why the daemon has refused a visitor, or "" for any other error."""
    reason = error.details.get("reason")
    return reason if reason in REFUSALS else ""


def refusal(reason: str) -> str:
    return _OF_FORMS.get(reason) or next(v[1] for k, v in REFUSALS.items() if k == reason)


def stale(what: str) -> str:
    return (
        f"That page was out of date: {what} since you opened it. So this attempt has changed "
        "nothing. Check what is shown now, before you try again."
    )


def in_full(error: NefiaError) -> str:
    """Return an error's message and its hint as sentences."""
    clauses = filter(None, (error.message, error.hint))
    return " ".join(sentence(capital(each)) for each in clauses)


def capital(text: str) -> str:
    return text[:1].upper() + text[1:]


@contextmanager
def mistakes() -> Iterator[dict[str, str]]:
    """Catch the errors after which a form is shown again.

    The yielded dictionary is empty at first. After such an error, it maps the wrong field to its
    message, and the caller goes on below the `with` block. The field "" stands for the whole form.
    """
    wrong: dict[str, str] = {}
    try:
        yield wrong
    except Invalid as invalid:
        wrong[invalid.field] = invalid.text
    except NefiaError as error:
        reason = reason_of(error)
        if not reason or reason in _NOT_OF_FORMS:
            raise
        field, text = _OF_FIELDS.get(reason) or ("", refusal(reason))
        if reason == "bad_policy":
            text = in_full(error)
        if reason in ("known_person", "alike"):
            field = "namesake"
            text = f"{error.message}, so nothing was changed. Look under People."
        if free_name := error.details.get("free_name"):
            text = f"{text.removesuffix('.')}, such as {free_name}."
        if person := error.details.get("person"):
            text = f"Nobody was moved, since a device of {person} cannot be changed here. {text}"
        wrong[field] = text


def state(device: Device) -> tuple[str, str]:
    """Return the tone and the name of a device's state."""
    if device.person_state:
        return (
            "warn" if device.person_state == "expired" else "bad",
            f"Person {device.person_state}",
        )
    if device.is_lost and device.peer.state == "active":
        return "warn", "Lost"
    if device.needs_file and device.peer.state == "active":
        return "warn", "Needs a new file"
    if device.connected and device.peer.state == "active":
        if device.reaches_nothing:
            return "warn", "Connected, reaches nothing"
        return "good", "Connected"
    if device.peer.state == "active" and not device.peer.latest_handshake:
        return "new", "Never used"
    return _STATES.get(device.peer.state, ("warn", device.peer.state))


def obstacle(what: Obstacle, *, is_admin: bool = False) -> str:
    step = "You can change that on its page." if is_admin else "Tell your administrator."
    return OBSTACLES[what] if what == "removed" else f"{OBSTACLES[what]} {step}"


def ended(invitations: Sequence[str]) -> list[str]:
    if not invitations:
        return []
    return [f"The open invitations for these devices no longer work: {listed(invitations)}."]


def machine_state(machine: Machine) -> tuple[str, str]:
    """Return the tone and the name of a machine's state."""
    if machine.is_drained:
        return "warn", "Off for maintenance" if machine.is_down else "In maintenance"
    return ("bad", "Unreachable") if machine.is_down else ("good", "Up")


def is_lost(name: str | None) -> bool:
    return name == LOST


def group(name: str) -> str:
    return {"": "Without a group", LOST: "Lost their group"}.get(name, name)


def similar_group(name: str | None, with_access: Iterable[str] | None) -> str:
    """Return the advice for a group that is probably a misspelling of one with rules, or ""."""
    with_rules = [*(with_access or ())]
    if not name or name in with_rules:
        return ""
    meant = access.in_other_case(name, with_rules)
    return meant and case_advice(name, meant)


def reach(rules: tuple[access.Rule, ...] | None) -> list[str]:
    return ["everything"] if rules is None else access.described_lines(rules)


def sentence(clause: str) -> str:
    return clause if clause.endswith(".") else f"{clause}."


def by_default(default: str) -> str:
    if name := access.named_group(default):
        return f"the same as {name}"
    return "everything" if default == access.ANY else "nothing"


def why(person: Person, device: PersonDevice, default: str | None) -> str:
    """Return what decides a device's reach. `default` is None without access rules."""
    if person.state != "active":
        return f"The person is {person.state}."
    if device.state != "active":
        return f"The device is {device.state}."
    if default is None:
        return "There are no access rules."
    if device.group == LOST:
        return LOST_GROUP
    if not device.group:
        return f"It has no group, and such devices reach {by_default(default)}."
    rules = "has these rules" if device.may_reach else "has no rules"
    return f"Its group {device.group} {_GROUP_SOURCES[device.group_from]}, and {rules}."


def change_of_known(person: Person, group: str, last_day: str, times: Times) -> str:
    """Return what a row of a list does to the guest whom its address selects."""
    said = [f"This is {person.name} ({person.id}), who is known already."]
    if group and group != person.group:
        said.append(f"Their group changes from {person.group or 'none'} to {group}.")
    former_day = times.for_input(person.expires_at)
    if last_day and last_day != former_day:
        said.append(f"Their last day changes from {former_day or 'none'} to {last_day}.")
    return " ".join(said)


def unknown_groups(groups: Iterable[str], known: Groups) -> str:
    """Return how many of these new people get a group that is probably mistyped, or ""."""
    usable = known.groups if known.with_access is None else known.with_access
    counts = Counter(each for each in groups if each and each not in usable)
    if not counts:
        return ""
    which = listed([f"{name} ({number})" for name, number in counts.items()])
    whom = count(counts.total(), "person")
    if known.with_access is None:
        return f"For {whom}, the group is one that no device has yet: {which}."
    return f"For {whom}, the group has no access rules, so they reach nothing: {which}."


def places(targets: Iterable[str]) -> str:
    return ", ".join(map(access.in_short, targets))


def written(entry: RuleEntry) -> str:
    """Return what an entry opens, such as `office except payroll (443/tcp)`."""
    return f"{entry.places} ({entry.ports_in_order})" if entry.ports else entry.places


def addresses(networks: tuple[str, ...]) -> list[str]:
    return [*map(access.in_short, networks)]


def count(number: int, noun: str) -> str:
    if noun == "person" and number != 1:
        return f"{number:,} people"
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def size(size_bytes: int) -> str:
    text = format_size(size_bytes)
    number = text.rstrip("KMGTiB")
    return f"{number}\N{NO-BREAK SPACE}{text.removeprefix(number)}"


def span(seconds: float) -> str:
    """Return text such as "3 hours". Rounding makes a link that was made for a day last 1 day."""
    for unit, length in _UNITS:
        if seconds >= 0.98 * length:
            return count(round(seconds / length), unit)
    return "less than a minute"


def ago(instant: str) -> str:
    seconds = (datetime.now(UTC) - datetime.fromisoformat(instant)).total_seconds()
    return "just now" if seconds < 60 else f"{span(seconds)} ago"


def left(instant: str) -> str:
    return span((datetime.fromisoformat(instant) - datetime.now(UTC)).total_seconds())
