"""The base classes of faults, warnings, notices and causes, and their form in JSON."""

import re
from enum import IntEnum, auto
from typing import Any, ClassVar, Literal, Self, TypeAlias

import msgspec
from msgspec import Struct

from nefia.api.fields import HIDDEN, whole
from nefia.api.remarks.worded import Worded, fill
from nefia.base.text import capitalized

Level: TypeAlias = Literal["fault", "warning", "ignored", "notice", "cause"]


class Impact(IntEnum):
    """What a condition means for the clients. The gravest is the greatest."""

    NONE = auto()
    LIMITATION = auto()
    """A few clients lack something, but that is no outage, and so does not page as one."""
    SUSPECTED_OUTAGE = auto()
    """It cannot be told from something harmless, like laptops that close."""
    PARTIAL_OUTAGE = auto()
    """The clients that need one network or server are not served."""
    OUTAGE = auto()
    """A service is of no use to any client. That stops the heartbeat."""

    @property
    def is_outage(self) -> bool:
        return self >= Impact.SUSPECTED_OUTAGE


class Remark(Worded):
    """Something that nefia tells an operator, at the level that its base class gives.

    It is worded once, as a fact (`says`) and a step. Each reader gets its text from those two:

        fact()            web.service may still use its old files, since its reload has failed
        remedy()          See `journalctl -u web.service` on that node, fix the files, and ...
        general_remedy()  See `journalctl -u UNIT` on that node, fix the files, and ...
        str()             the fact, a semicolon, and the step without backticks
    """

    level: ClassVar[Level]
    headline: ClassVar[str] = ""
    """A template for its title in an alert and in the portal, with public fields only. Declare one
    if the first clause of its fact is too long, does not make the point, or has a hidden field."""
    step: ClassVar[str] = ""
    """A template for what to do, with commands in backticks. Like `says`, it begins with a word
    in lower case, and ends without a period. Status prints only its first sentence, so that must be
    harmless. A destructive sentence begins with when it applies."""
    alerts: ClassVar[bool] = False
    """Whether somebody is told when it begins and when it ends."""
    impact: ClassVar[Impact] = Impact.NONE
    """What it means for the clients while it holds on the leader."""
    needs_traffic: ClassVar[bool] = False
    """Whether only the clients' attempts show it. Then it also ends when nobody tries any more, or
    when the hub moves, so its end is no all-clear."""
    lasts_seconds: ClassVar[float] = 10.0
    """It is recorded, and alerts, once it has held for this long. Status shows it at once."""
    scope: ClassVar[Literal["node", "cluster"]] = "node"
    """`node` if it is about the member that reports it. `cluster` if it is the same condition
    whoever reports it, so that a failover neither ends it nor begins it again."""
    event: ClassVar[str] = ""
    """The code of the event in `api.history` that shows its beginning, instead of the general
    `condition_began`. Only conditions of the first releases have one, since users' rules wait for
    those events. The event takes the values of its fields from the fields of the same names."""
    is_replicated: ClassVar[bool] = False
    """Whether every member reads it from the replicated state. Then only the leader reports it."""
    subject_fields: ClassVar[tuple[str, ...]] = ("node", "service")
    """The fields that tell two such conditions apart. Any that the class lacks is skipped."""
    follows_from: ClassVar[tuple[str, ...]] = ()
    """The codes of the conditions that explain it. While one of those holds, it does not alert,
    and status folds it under that one. A condition of another service explains nothing
    (`api.folding.is_same_service`)."""
    explains: ClassVar[tuple[str, ...]] = ()
    """More codes that status folds under it, without a change to what alerts. A code may be in
    both lists: a stalled disk leaves the alert to `node_unfit`, but has the better action."""

    def fact(self) -> str:
        """Return what is wrong, with its names and figures. Override it if `says` does not do."""
        return self.filled(self.says)

    def shown_fact(self) -> str:
        """Return the fact without the holes that `api.public` leaves in the data."""
        return whole(self.fact()) or self.title() or self.code().replace("_", " ")

    def title(self) -> str:
        """Return the filled `headline`, or "". Override it if one template does not do."""
        return self.filled(self.headline)

    def chosen_step(self) -> str:
        """Return the template for this very case. Override it if `step` does not fit all."""
        return self.step

    def remedy(self) -> str:
        """Return what to do, as sentences with commands in backticks, or ""."""
        return capitalized(self._filled_step(_ended(self._shown_step())))

    def plain_remedy(self) -> str:
        """Return the remedy without the template's backticks, for a terminal or an alert."""
        return capitalized(self._filled_step(_plain(_ended(self._shown_step()))))

    def first_step(self) -> str:
        """Return the one action that status prints: the first sentence of the remedy."""
        first, _, _ = self.chosen_step().partition(". ")
        return capitalized(self._filled_step(_plain(_ended(first))))

    @classmethod
    def general_remedy(cls) -> str:
        """Return the remedy without any data. Each name in capitals stands for its value."""
        return capitalized(fill(_ended(cls.step), str.upper))

    def with_step(self, fact: str) -> str:
        """Return the message, for a reader who gets a single text."""
        return "; ".join(filter(None, (fact, self._filled_step(_plain(self._shown_step())))))

    def __str__(self) -> str:
        return self.with_step(self.fact())

    def _shown_step(self) -> str:
        """A reader from whom `api.public` hides a part of the step is told where to find it."""
        step = self.chosen_step()
        return f"{step}. `nefia why` prints that in full" if HIDDEN in self.filled(step) else step

    def _filled_step(self, template: str) -> str:
        """A value that is empty or hidden gives way to its name in capitals."""

        def value_of(name: str) -> object:
            value = getattr(self, name)
            return name.upper() if value in ("", (), []) or HIDDEN in str(value) else value

        return fill(template, value_of)

    def may_be_due_to(self, member: str) -> bool:
        """Return whether a condition of that member can be the cause of this one."""
        return getattr(self, "node", member) == member

    def actual_impact(self) -> Impact:
        """Return the impact in this very case. Override it if that depends on the data."""
        return self.impact

    def has_lasted(self, seconds: float) -> bool:
        """Return whether it is recorded after it has held for this long."""
        return seconds >= self.lasts_seconds

    def has_lapsed(self, age_seconds: float) -> bool:
        """Return whether it ends by itself this long after it was made, with nothing repaired.

        Such an end sends no all-clear.
        """
        return False

    def has_spread(self, former: Self) -> bool:
        """Return whether it concerns more than it did as `former`, so that it alerts again."""
        return False

    def coded(self) -> Coded:
        return Coded(self.code(), self.level, str(self), self.data())


def _ended(step: str) -> str:
    """Add the period. A command after a colon gets none, since it would be pasted with it."""
    is_open = not step or re.search(r": `[^`]*`$", step)
    return step if is_open else f"{step}."


def _plain(template: str) -> str:
    return template.replace("`", "")


class Fault(Remark):
    """The cluster itself is degraded. It fails `status --check`, and cannot be ignored."""

    level = "fault"
    alerts = True


class StatusFault(Fault):
    """A fault that each reader works out from a node's status (`api.faults`).

    Its message is only its fact, since `why` may know a better step from the rest of that status.
    """

    def with_step(self, fact: str) -> str:
        return fact


class MachineFault(Fault):
    """A fact of a machine for which commands refuse its configuration (`services.machine_faults`).

    Unlike other faults it can be ignored, since the operator may know better.
    """


class StatusWarning(Remark):
    """Something that an operator has to fix. It fails `status --check`."""

    level = "warning"
    alerts = True


class Notice(Remark):
    """Worth knowing about a cluster that works as intended. `status --check` ignores it."""

    level = "notice"
    is_routine: ClassVar[bool] = False
    """Whether a healthy cluster often has it, and it asks for nothing. Status then prints it only
    with `-o wide`."""


class Cause(Remark):
    """Why something has happened, or why a node cannot lead."""

    level = "cause"


class Coded(Struct):
    """A condition or a cause as it is sent. A reader need not know its code to show it."""

    code: str
    """Stable across versions. It is empty if an older version has sent only the sentence."""
    level: str
    """`fault`, `warning`, `notice`, `cause`, or `ignored` for a warning in `ignore_warnings`."""
    message: str
    """What is wrong, and mostly also what to do. Its wording may change."""
    data: dict[str, Any] = {}
    """The fields that the reference lists for the code."""

    def read[R: "Remark"](self, kind: type[R]) -> R | None:
        """Return the data if the code is that of `kind`, and the data fit it."""
        try:
            return msgspec.convert(self.data, kind) if self.code == kind.code() else None
        except msgspec.ValidationError:
            return None
