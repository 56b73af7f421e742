"""Words the cluster's conditions for an administrator, who may have no shell on the machines."""

from collections.abc import Sequence
from typing import NamedTuple

from nefia.api.conditions import Condition, remark_of
from nefia.api.folding import Fold, folded
from nefia.api.hub.machines import Machines
from nefia.api.portal_words import fact_of, title_of
from nefia.api.public import HIDDEN
from nefia.api.remarks import Remark, access, answers, declaration_of, dns, node, rechecks, tunnels
from nefia.api.remarks.causes import IsDrained
from nefia.api.remarks.faults import MemberUnreachable


class Link(NamedTuple):
    url: str
    text: str


_DEVICES = Link("/", "Open each of these devices, and give its person a group")
_GROUPLESS = Link("/groups", "See these devices under Groups, and give each a group")
_RULES = Link("/access", "See the access rules")
_RECHECKS = Link("/rechecks", "See who, and why")
_MAINTENANCE = Link("#machines", "End the maintenance above, once it is over")

LINKS: dict[type[Remark], Link] = {
    access.GroupLost: _GROUPLESS,
    access.GroupMissing: _DEVICES,
    access.GroupsWithoutRules: Link("/groups", "See the groups, and move their people"),
    access.NothingBehindGateway: _RULES,
    access.NamesDiffer: _RULES,
    access.PublishedNameUnanswered: _RULES,
    dns.DnsDenied: _RULES,
    dns.GroupWithoutDns: _RULES,
    answers.NameServerSilent: Link("/name-servers", "See which name servers the devices get"),
    rechecks.RecheckNoToken: _RECHECKS,
    rechecks.RecheckFailed: _RECHECKS,
    rechecks.RecheckGrace: _RECHECKS,
    rechecks.RecheckSignInDue: _RECHECKS,
    rechecks.RecheckLapsed: _RECHECKS,
    tunnels.TunnelsNearlyFull: Link("/", "Look for devices that are no longer in use"),
}
"""The pages on which an administrator can act on a condition, or at least begin to."""

_DONE_IN_PORTAL = (
    _DEVICES,
    _GROUPLESS,
    _MAINTENANCE,
)
"""With these links, nobody needs the command line."""


class Entry(NamedTuple):
    """A cause, with its consequences."""

    code: str
    tone: str
    title: str
    facts: list[tuple[str, str]]
    """Each sentence, and since when it holds or ""."""
    consequences: list[tuple[str, str]]
    """The code and the title of each."""
    link: Link | None
    step: str
    """What the administrator does outside the portal, or ""."""
    remedy: list[str]
    """What is left for whoever runs the machines. Every second part is a command or a key."""
    has_hidden_details: bool
    """True if only `nefia why` has some details, and the remedy does not say so."""


def entries(cluster: Machines) -> tuple[list[Entry], list[Entry]]:
    """Return the problems, and the notices."""
    folds = folded(cluster.conditions)
    problems = [_entry(each, cluster) for each in folds if each.causes[0].is_problem]
    notices = [_entry(each, cluster) for each in folds if not each.causes[0].is_problem]
    return problems, notices


def _entry(fold: Fold, cluster: Machines) -> Entry:
    first = fold.causes[0]
    remark = remark_of(first)
    link = LINKS.get(type(remark)) if remark else None
    # If the causes need different steps, only the general one fits them all.
    is_same = all(each.remedy == first.remedy for each in fold.causes)
    remedy = first.remedy if is_same else declaration_of(first).general_remedy()
    titles = [title_of(each) for each in fold.causes]
    step = ""
    if _is_maintenance(fold.causes, cluster):
        titles = [f"{each.node_id} is off for maintenance" for each in fold.causes]
        step = "Switch it on again when you are done."
    elif isinstance(remark, MemberUnreachable) and remark.is_stopped and len(fold.causes) == 1:
        remedy += " The alert waits a few minutes, in case it comes back."
    elif _is_due_to_maintenance(remark) and cluster.allows_maintenance:
        link = _MAINTENANCE
    elif _is_due_to_maintenance(remark):
        remedy = node.DrainForgotten.general_remedy()
    if step or link in _DONE_IN_PORTAL:
        remedy = ""
    is_cut = any(HIDDEN in str(each.data) for each in fold.causes)
    return Entry(
        code=first.code,
        tone=_tone(fold),
        title="; ".join(dict.fromkeys(titles)),
        facts=[(fact_of(each), each.since) for each in fold.causes],
        consequences=[(each.code, title_of(each)) for each in fold.consequences],
        link=link,
        step=step,
        remedy=remedy.split("`") if remedy else [],
        has_hidden_details=is_cut and "why`" not in remedy,
    )


def _is_maintenance(causes: Sequence[Condition], cluster: Machines) -> bool:
    drained = {each.id for each in cluster.machines if each.is_drained}
    return all(it.code == MemberUnreachable.code() and it.node_id in drained for it in causes)


def _is_due_to_maintenance(remark: Remark | None) -> bool:
    match remark:
        case node.StandbyNotReady(cause=IsDrained()) | node.DrainForgotten():
            return True
        case node.NoStandby(causes=causes):
            return IsDrained() in causes.values()
    return False


def _tone(fold: Fold) -> str:
    if any(each.is_outage for each in (*fold.causes, *fold.consequences)):
        return "bad"
    return "warn" if fold.causes[0].is_problem else ""
