"""How well a member would lead, as the status, the members and `watch` show it."""

from msgspec import Struct

from nefia.api.remarks import Cause, Coded, causes


class Fitness(Struct, kw_only=True):
    fitness: str = "fit"
    """The member's eligibility to lead: `fit`, `suspect` (eligible, but others are preferred),
    `unfit` (not eligible), `drained` or `witness`. With the cause `lacks_role`, `unfit` is no
    fault."""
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
        """True if it is `unfit`, and not only for a role that belongs to one node at a time."""
        return self.fitness == "unfit" and not self.is_because(causes.LacksRole)
