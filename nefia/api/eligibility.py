"""How well a member would lead, as the status, the members and `watch` show it."""

from msgspec import Struct

from nefia.api.remarks import Cause, Coded, causes

INSTALLING = causes.FailedCheck("install")
"""The check that a node does not pass yet while it fetches and installs a pushed version."""


def is_only_installing(cause: Cause | None) -> bool:
    """Return whether an installation that is under way is all that keeps a node from leading."""
    return isinstance(cause, causes.ChecksFail) and cause.failing == (INSTALLING,)


class Fitness(Struct, kw_only=True):
    fitness: str = "fit"
    """The member's eligibility to lead: `fit`, `suspect` (eligible, but others are preferred),
    `unfit` (not eligible), `drained` or `witness`. `unfit` is no fault with the cause
    `lacks_role`, or if `install` is the only check in the cause `checks_fail`."""
    priority: int = 50
    """The member's `priority`, after the weights of its checks have been added."""
    unfit_because: str | None = None
    """The reason why the member is not `fit`, as a clause."""
    cause: Coded | None = None
    """The reason why the member is not `fit`, with its code and data."""
    config_drift: str | None = None
    """The settings and files in which the member differs from the leader's version. The leader
    itself has drift if its files were edited since the last push or reload."""

    def is_because(self, cause: type[Cause]) -> bool:
        return self.cause is not None and self.cause.code == cause.code()

    @property
    def is_fault(self) -> bool:
        """True if the member is `unfit` for a cause that somebody has to repair.

        A role that belongs to one node at a time is no such cause, and nor is an installation.
        """
        if self.fitness != "unfit" or self.is_because(causes.LacksRole):
            return False
        failed_checks = self.cause.read(causes.ChecksFail) if self.cause else None
        return not is_only_installing(failed_checks)
