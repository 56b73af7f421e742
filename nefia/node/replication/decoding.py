"""What entries hold, and whether this version knows it (SPEC 5 and 6).

An honest leader sends nothing that one of the voters does not know. So what is unknown is refused
as it arrives: once stored and committed, it would end this node, and again at each start.
"""

from __future__ import annotations

from collections.abc import Sequence

from nefia.base.errors import InvalidArgument, NewerFormat, TooLarge
from nefia.raft.entries import Payload
from nefia.raft.validation import MAX_CLUSTER_MS
from nefia.state.codec import Malformed, decode_batch, require_known
from nefia.state.commands import Change, validate

MAX_DECODED_BYTES = 4 * 1024 * 1024
"""Of payloads whose changes are kept until they are applied, if there is more than one. What is
dropped beyond it is decoded again."""


class PayloadDecoder:
    """Decodes what entries hold: as it arrives, or else when it is applied, and mostly but once.

    `features` is the newest feature level that this node understands.
    """

    def __init__(self, features: int) -> None:
        self._features = features
        self._decoded: dict[int, tuple[bytes, Sequence[Change]]] = {}
        """By the index of the entry: its payload, and the changes in it."""
        self._decoded_bytes = 0

    def why_unsupported(self, index: int, payload: Payload) -> str:
        """A clause; empty if this node can go on with such an entry. For `Raft.why_unknown`."""
        try:
            if isinstance(payload, bytes):
                self._keep(index, payload, _checked(_decode(index, payload)))
            elif payload is not None:
                self.require_known(payload.features)
        except NewerFormat as error:
            return f"what this node cannot go on with: {error.message}; {error.hint}"
        except (InvalidArgument, TooLarge) as error:
            return f"a command that no leader proposes: {error.message}"
        return ""

    def require_known(self, level: int) -> None:
        """Raises NewerFormat."""
        require_known(level, self._features)

    def changes(self, index: int, payload: bytes) -> Sequence[Change]:
        """Those of an entry that is applied. Raises NewerFormat."""
        decoded = self._forget(index)
        if decoded is not None and decoded[0] == payload:
            return decoded[1]
        return _decode(index, payload)

    def _keep(self, index: int, payload: bytes, changes: Sequence[Change]) -> None:
        self._forget(index)
        if self._decoded_bytes + len(payload) > MAX_DECODED_BYTES:
            # Among them may be some that are never applied, as another leader has replaced them.
            self._decoded.clear()
            self._decoded_bytes = 0
        self._decoded[index] = payload, changes
        self._decoded_bytes += len(payload)

    def _forget(self, index: int) -> tuple[bytes, Sequence[Change]] | None:
        decoded = self._decoded.pop(index, None)
        if decoded is not None:
            self._decoded_bytes -= len(decoded[0])
        return decoded


def _checked(changes: Sequence[Change]) -> Sequence[Change]:
    """As the leader should have: what is applied is shown later, and read from snapshots."""
    for change in changes:
        if not 0 <= change.time_ms <= MAX_CLUSTER_MS:
            raise InvalidArgument(f"No cluster has the time {change.time_ms} ms.")
        validate(change.command, change.request_id)
    return changes


def _decode(index: int, payload: bytes) -> Sequence[Change]:
    try:
        return decode_batch(payload).changes
    except Malformed as error:
        raise NewerFormat(
            f"entry {index} of the log holds no command that this version knows: {error}",
            hint="run the newest version of nefia that any node of the cluster runs",
            index=index,
        ) from error
