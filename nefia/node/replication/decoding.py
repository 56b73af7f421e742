"""Decodes the payloads of entries, and checks that this version supports them.

An honest leader sends nothing that a voter does not support. So an unsupported payload is refused
on arrival: once stored and committed, it would stop this node now and at every start.
"""

from collections.abc import Sequence

from nefia.base.errors import InvalidArgument, NewerFormat, TooLarge
from nefia.raft.entries import Payload
from nefia.raft.validation import MAX_CLUSTER_MS
from nefia.state.codec import Malformed, decode_batch, require_known
from nefia.state.commands import Change, validate

MAX_DECODED_BYTES = 4 * 1024 * 1024
"""The limit on payloads whose decoded changes are cached until they are applied. One payload is
always cached. A payload that drops out of the cache is decoded again."""


class PayloadDecoder:
    """Decodes each payload on arrival and caches the result until it is applied.

    `features` is the newest feature level that this node supports.
    """

    def __init__(self, features: int) -> None:
        self._features = features
        self._decoded: dict[int, tuple[bytes, Sequence[Change]]] = {}
        """The payload and its changes, by entry index."""
        self._decoded_bytes = 0

    def why_unsupported(self, index: int, payload: Payload) -> str:
        """Say why this node cannot apply the entry, or return "" (`Raft.why_unsupported`)."""
        try:
            if isinstance(payload, bytes):
                self._keep(index, payload, _checked(_decode(index, payload)))
            elif payload is not None:
                self.require_known(payload.features)
        except NewerFormat as error:
            return f"something that this node does not support: {error.message}; {error.hint}"
        except (InvalidArgument, TooLarge) as error:
            return f"an invalid command: {error.message}"
        return ""

    def require_known(self, level: int) -> None:
        """Raise NewerFormat if this node does not support the feature level."""
        require_known(level, self._features)

    def changes(self, index: int, payload: bytes) -> Sequence[Change]:
        """Return the changes of an entry that is being applied. Raises NewerFormat."""
        decoded = self._forget(index)
        if decoded is not None and decoded[0] == payload:
            return decoded[1]
        return _decode(index, payload)

    def _keep(self, index: int, payload: bytes, changes: Sequence[Change]) -> None:
        self._forget(index)
        if self._decoded_bytes + len(payload) > MAX_DECODED_BYTES:
            # Some cached entries may have been replaced by another leader, and are never applied.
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
    """Repeat the leader's validation, since applied values are later shown and snapshotted."""
    for change in changes:
        if not 0 <= change.time_ms <= MAX_CLUSTER_MS:
            raise InvalidArgument(f"The cluster time {change.time_ms} ms is out of range.")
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
