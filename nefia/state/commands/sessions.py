"""Commands that change sessions (`state.sessions`)."""

from msgspec.structs import force_setattr

from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.validation import (
    free_text,
    labels,
    lasts,
    not_empty,
    printable,
    session_id,
    sorted_labels,
)


class OpenSession(Command, frozen=True, tag=1):
    """Opens a session. The leader generates `id`, 16 random hex digits, and takes the lifetimes
    from its configuration."""

    action = "session_open"
    may_differ = frozenset({"id", "ttl_ms", "idle_timeout_ms"})

    id: str
    host: str
    root: str
    cwd: str
    user: str
    shell: str
    labels: dict[str, str]
    ttl_ms: int
    idle_timeout_ms: int

    def __post_init__(self) -> None:
        force_setattr(self, "labels", sorted_labels(self.labels))

    def check(self) -> None:
        session_id(self.id)
        not_empty("host", self.host, limits.MAX_HOST_BYTES)
        printable("user", self.user)
        for label in ("root", "cwd", "shell"):
            free_text(label, getattr(self, label))
        labels(self.labels)
        lasts("ttl", self.ttl_ms, 1, limits.MAX_LIFETIME_MS)
        lasts("idle timeout", self.idle_timeout_ms, 1, limits.MAX_LIFETIME_MS)


class TouchSession(Command, frozen=True, tag=2):
    """Restarts the idle timeout of a session."""

    action = "session_touch"
    ends_later = True

    id: str

    def check(self) -> None:
        session_id(self.id)


class UpdateSession(Command, frozen=True, tag=3):
    """Updates a session. A field that is None stays unchanged, and `labels` replaces all labels."""

    action = "session_update"
    ends_later = True

    id: str
    cwd: str | None
    labels: dict[str, str] | None

    def __post_init__(self) -> None:
        if self.labels is not None:
            force_setattr(self, "labels", sorted_labels(self.labels))

    def check(self) -> None:
        session_id(self.id)
        if self.cwd is not None:
            free_text("cwd", self.cwd)
        if self.labels is not None:
            labels(self.labels)


class CloseSession(Command, frozen=True, tag=4):
    action = "session_close"
    ends_later = True

    id: str

    def check(self) -> None:
        session_id(self.id)
