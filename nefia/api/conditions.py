"""A condition as clients get it, and the action that lists those of the whole cluster."""

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict

from nefia.api.action import Read, ReadResult
from nefia.api.judgement import impact_of
from nefia.api.remarks import Coded, Remark, declaration_of, remedy_of
from nefia.api.remarks.node import PendingWarning


def concerned_node(condition: Coded, reporter: str) -> str:
    """Return the member that a condition is about, or "". `reporter` has seen the condition."""
    if declaration_of(condition).scope == "node":
        return reporter
    return str(condition.data.get("node", ""))


def subject_of(condition: Coded, reporter: str) -> tuple[str, ...]:
    """Return the names that tell a condition from others with its code."""
    kind = declaration_of(condition)
    names = [reporter] if kind.scope == "node" else []
    names += (str(condition.data[it]) for it in kind.subject_fields if it in condition.data)
    return tuple(dict.fromkeys(names))


def remark_of(condition: Coded) -> Remark | None:
    """Return the data, if this version can read it. A pending warning gives that of its warning."""
    remark = condition.read(declaration_of(condition)) if condition.code else None
    return remark_of(remark.warning) if isinstance(remark, PendingWarning) else remark


class Condition(Coded, kw_only=True):
    """A fault, a warning or a notice that has begun and not ended. If it is a recorded one, its
    figures are from that time, and long texts and lists are cut."""

    node_id: str
    """The member that it concerns. Empty if it concerns the whole cluster."""
    since: str
    """When the leader recorded its beginning. Empty in a verdict if it has not."""
    remedy: str
    """What to do in this case, with commands in backticks. Empty if there is nothing to do, or if
    only a later version knows the code."""
    is_outage: bool
    """True if clients are affected."""
    is_gone: bool = False
    """True if the leader knows that it does not hold at the moment. Its end is then recorded within
    seconds, or held back because it keeps returning."""
    is_seen_here: bool | UnsetType = UNSET
    """Only in a verdict: true if this node sees it now, and false if it is only recorded."""

    @classmethod
    def of(cls, condition: Coded, node_id: str, since: str) -> Condition:
        return cls(
            **asdict(condition),
            node_id=node_id,
            since=since,
            remedy=remedy_of(condition),
            is_outage=impact_of(condition).is_outage,
        )

    @property
    def is_problem(self) -> bool:
        """Notices and ignored warnings are no problem."""
        return self.level in ("fault", "warning")

    @property
    def where_and_when(self) -> str:
        return f"for {self.node_id or 'the cluster'} at {self.since}"


class Conditions(ReadResult):
    conditions: list[Condition]
    """Oldest first."""


class GetConditions(Read[Conditions]):
    """List what is wrong on any member, as the leader has recorded it. A condition appears once it
    has lasted, usually for 10 s, and stays for a while after its end if it keeps returning."""

    action = "conditions"
