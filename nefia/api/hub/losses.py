"""What the hub's actions would lose (`api.losses`), judged by the API's own answers."""

from nefia.api.hub.access import AccessRules
from nefia.api.hub.dns import HubDns
from nefia.api.hub.lost_machine import KeyInUse
from nefia.api.hub.people import PersonDetail
from nefia.api.losses import Loss, LossCode
from nefia.base.text import listed


def of_policy(before: AccessRules, after: AccessRules) -> list[Loss]:
    """Judge a change that switches a tunnel's rules on or off.

    Any other change touches only the groups that it names. These two touch all of them.
    """
    service = before.service
    had_rules = before.default is not None
    has_rules = after.default is not None
    if had_rules and not has_rules:
        return [
            Loss(
                LossCode.ACCESS_RULES.value,
                f"all access rules of {service} would be deleted, and every peer would reach "
                "everything",
                "allow what is missing instead, or first save the rules with nefia tunnel access "
                "export",
            )
        ]
    cut_off = [each.group for each in after.groups if each.peers and not each.rules]
    if has_rules and not had_rules and cut_off:
        return [
            Loss(
                LossCode.GROUPS_CUT_OFF.value,
                f"{service} has no access rules yet, so these groups would reach nothing until "
                f"they get rules too: {listed(cut_off)}",
                "give all groups their rules at once, with nefia tunnel access apply",
            )
        ]
    return []


def of_dns_off(hub: HubDns) -> list[Loss]:
    if hub.dns is None:
        return []
    losses = []
    if hub.files or hub.unknown_files:
        more = f", and {hub.unknown_files} more may" if hub.unknown_files else ""
        losses.append(
            Loss(
                LossCode.DEVICES_DNS.value,
                f"{hub.files} of {hub.devices} files name the hub{more}, and such a device would "
                "resolve no names until it has a new file",
                "first set other name servers with nefia tunnel defaults --dns, and hand out new "
                "files",
            )
        )
    if hub.dns.names:
        losses.append(
            Loss(
                LossCode.SERVER_NAMES.value,
                f"the names of these servers would be deleted: {listed(sorted(hub.dns.names))}",
                "first copy them from nefia tunnel dns show to another name server",
            )
        )
    return losses


def of_new_key(key: KeyInUse) -> list[Loss]:
    return [
        Loss(
            LossCode.HUB_KEY.value,
            f"a new key cuts off each peer of {key.service} ({key.peers}) until it has a new file, "
            "and no rollback brings the old key back",
            "keep the key, unless a server or a backup is in other hands",
        )
    ]


def of_deletion(detail: PersonDetail) -> list[Loss]:
    if detail.devices:  # The deletion is refused anyway.
        return []
    name = detail.person.name
    losses = []
    if detail.invitations:
        losses.append(
            Loss(
                LossCode.INVITATIONS.value,
                f"these invitations to or by {name} would end: {listed(detail.invitations)}",
                "wait until they are used, or invite those people again afterwards",
            )
        )
    if detail.passkeys:
        losses.append(
            Loss(
                LossCode.PASSKEYS.value,
                f"the passkeys of {name} ({detail.passkeys}) would be deleted",
                "keep the person if they are to sign in again",
            )
        )
    return losses


def of_joining(name: str, other: str) -> list[Loss]:
    """A move is undone by moving back, unless the new identity was somebody's already."""
    return [
        Loss(
            LossCode.SEPARATE_PERSON.value,
            f"{name} would become one person with {other}, which cannot be undone",
            "check the new subject",
        )
    ]
