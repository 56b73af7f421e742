"""The trials of pushed versions (`state.cluster.trials`)."""

from typing import Literal, TypeAlias

from nefia.base.text import printable
from nefia.state import limits, validation
from nefia.state.records.cluster import Statement
from nefia.state.records.record import Record, Restore, Stored, Value
from nefia.state.validation import between

MAX_TRIED_SERVICES = 512
"""Enough for two pushes that each replace all services."""
MAX_TRIAL_TEXT_BYTES = 4096

TrialState: TypeAlias = Literal[
    "on_trial", "good", "failed", "superseded", "untried", "partly_tried"
]
"""A version is superseded if another was pushed during its trial. It is untried if an operator has
stopped all services that it changes, and partly tried if the others among them have passed."""
OPEN: tuple[TrialState, ...] = ("on_trial", "untried", "partly_tried")
"""The states in which the newest version may still get a verdict."""
SERVED: tuple[TrialState, ...] = ("good", "partly_tried")
"""The states of a version to which the cluster may go back, and behind which it never goes."""


def trial_text(text: str) -> str:
    """Return a message as one line that fits into a `Trial`."""
    return printable(" ".join(text.split()), MAX_TRIAL_TEXT_BYTES // 4 - len("..."))


class Fallback(Value, frozen=True):
    """A rollback that the operator has signed together with a push, as the version after it."""

    to: int
    """The good version whose files it has."""
    signed_s: int
    digest: bytes
    signature: bytes

    @classmethod
    def of(cls, to: int, signed: Statement) -> Fallback:
        return cls(to, signed.signed_s, signed.body, signed.signature)

    def after(self, version: int) -> Statement:
        return Statement("config", version + 1, self.signed_s, self.digest, self.signature)


class Trial(Value, Record, frozen=True):
    """What has become of one pushed version."""

    stored = Stored("trial", type_byte=100, level=12, key=("version",), restore=Restore.LOCAL)

    version: int
    services: tuple[str, ...]
    """The services that the version adds, changes or removes."""
    state: TrialState = "on_trial"
    fallback: Fallback | None = None
    stays_because: str = ""
    """Why the cluster does not go back, as the command or the leader has worded it."""
    no_revert: bool = False
    """The operator has asked that the cluster never go back behind this version by itself."""
    prepared: tuple[str, ...] = ()
    """The services whose `before_start` has begun with files that had passed no trial."""
    error: str = ""
    """Why it has failed."""
    replaces: int = 0
    """If this version is a fallback, the version that has failed."""
    unmigrated: tuple[str, ...] = ()
    """The services whose `migrate` has yet to succeed with this version, or with a later one."""
    stopped: tuple[str, ...] = ()
    """If it is untried or partly tried, the services whose start the trial waits for."""

    @property
    def pending(self) -> tuple[str, ...]:
        """The services that have not passed."""
        return self.stopped or self.services

    def check(self) -> None:
        between("version", self.version, 1, limits.MAX_COUNTED - 1)
        between("replaces", self.replaces, 0, self.version - 1)
        for names in (self.services, self.prepared, self.unmigrated, self.stopped):
            between("the number of services", len(names), 0, MAX_TRIED_SERVICES)
            for name in names:
                validation.not_empty("service", name)
        validation.text_bytes("stays_because", self.stays_because, MAX_TRIAL_TEXT_BYTES)
        validation.text_bytes("error", self.error, MAX_TRIAL_TEXT_BYTES)
        if self.fallback:
            between("the fallback", self.fallback.to, 1, self.version - 1)
            self.fallback.after(self.version).check()
