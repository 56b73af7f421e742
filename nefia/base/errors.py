"""The errors that an operator or a caller can meet, with their stable codes and exit codes.

An error says what happened (`message`), whether anything changed (`changed`), and what to do next
(`hint`). Its `code` is part of the admin API and never changes its meaning. The first sentence of
each class's docstring is the meaning of its code in docs/reference/admin-api.md.

Bugs in nefia are not errors of this kind. They fail an assertion, which stops the daemon so that
another node takes over.
"""

import errno
from typing import Any, ClassVar, Literal

Changed = bool | Literal["unknown"]

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_DEGRADED = 3
EXIT_NO_LEADER = 4
EXIT_REFUSED = 5
EXIT_PERMISSION = 6
EXIT_UNKNOWN_OUTCOME = 7
EXIT_NO_DAEMON = 8
EXIT_REVERTED = 9
EXIT_INTERRUPTED = 130

EXIT_CODES: dict[str, int] = {
    "invalid_argument": EXIT_USAGE,
    "invalid_configuration": EXIT_USAGE,
    "unknown_action": EXIT_USAGE,
    "no_leader": EXIT_NO_LEADER,
    "no_quorum": EXIT_NO_LEADER,
    "not_initialized": EXIT_NO_LEADER,
    "already_initialized": EXIT_REFUSED,
    "would_lose_quorum": EXIT_REFUSED,
    "cannot_serve": EXIT_REFUSED,
    "loss_not_accepted": EXIT_REFUSED,
    "recovery_refused": EXIT_REFUSED,
    "drill_refused": EXIT_REFUSED,
    "other_cluster": EXIT_REFUSED,
    "other_node": EXIT_REFUSED,
    "change_in_progress": EXIT_REFUSED,
    "data_in_use": EXIT_REFUSED,
    "newer_format": EXIT_REFUSED,
    "old_format": EXIT_REFUSED,
    "other_machine": EXIT_REFUSED,
    "permission": EXIT_PERMISSION,
    "tls": EXIT_PERMISSION,
    "timeout": EXIT_UNKNOWN_OUTCOME,
    "no_daemon": EXIT_NO_DAEMON,
    "reverted": EXIT_REVERTED,
}
"""The exit code of the command line for each error code. Other codes exit with `EXIT_FAILED`."""


class NefiaError(Exception):
    """The base class of all errors. `details` are additional fields of the error's JSON object."""

    code: ClassVar[str] = "internal"

    def __init__(
        self, message: str, /, *, changed: Changed = False, hint: str = "", **details: Any
    ) -> None:
        super().__init__(message)
        self.message = message
        self.changed: Changed = changed
        self.hint = hint
        self.details = details

    @property
    def exit_code(self) -> int:
        return EXIT_CODES.get(self.code, EXIT_FAILED)

    def to_json(self) -> dict[str, Any]:
        """Return the `error` object of the admin API."""
        answer: dict[str, Any] = {
            "code": self.code,
            "message": self.message,
            "changed": self.changed,
        }
        if self.hint:
            answer["hint"] = self.hint
        return answer | self.details

    def with_unknown_outcome(self) -> NefiaError:
        """Return this error for a request that has done some of its steps.

        It is a copy, since other clients may have been given the same error.
        """
        return NefiaError.from_json(self.to_json() | {"changed": "unknown"})

    @staticmethod
    def from_json(error: dict[str, Any]) -> NefiaError:
        """Return the error for an `error` object of the admin API. Unknown codes become
        Internal.
        """
        fields = dict(error)
        kind = BY_CODE.get(str(fields.pop("code", "internal")), Internal)
        message = str(fields.pop("message", "the daemon gave no message"))
        changed: Changed = fields.pop("changed", "unknown")
        return kind(message, changed=changed, hint=str(fields.pop("hint", "")), **fields)


class Internal(NefiaError):
    """An unexpected failure inside nefia, such as a command that could not be applied."""

    code = "internal"


# Leadership.


class NotLeader(NefiaError):
    """The request needs the leader, and another node leads.

    Details: `leader_id` and `leader_addr`, each a string or None.
    """

    code = "not_leader"


class NoLeader(NefiaError):
    """The request needs the leader, and none is known, for example during an election."""

    code = "no_leader"


class NoQuorum(NefiaError):
    """The leader cannot reach a majority of the voters."""

    code = "no_quorum"


# The cluster and its members.


class NotInitialized(NefiaError):
    """The node does not belong to a cluster, or runs with `cluster.enabled: false`."""

    code = "not_initialized"


class AlreadyInitialized(NefiaError):
    """A cluster cannot be created, because one exists already.

    Details: `cluster_id`.
    """

    code = "already_initialized"


class OtherCluster(NefiaError):
    """The other node, or the data, belongs to a different cluster."""

    code = "other_cluster"


class AlreadyMember(NefiaError):
    """The id or the address of a new node is already that of a member."""

    code = "already_member"


class NotMember(NefiaError):
    """The named node is not a member of the cluster."""

    code = "not_member"


class ChangeInProgress(NefiaError):
    """Another membership change or switchover has not finished yet."""

    code = "change_in_progress"


class PeerUnreachable(NefiaError):
    """Another node cannot be reached, or does not answer in time."""

    code = "peer_unreachable"


class CannotServe(NefiaError):
    """A switchover, drain or removal would leave no node in charge that can run the services."""

    code = "cannot_serve"


class WouldLoseQuorum(NefiaError):
    """A membership change would leave too few reachable voters."""

    code = "would_lose_quorum"


class RecoveryRefused(NefiaError):
    """`nefia cluster recover` would be unsafe, or there is nothing to recover."""

    code = "recovery_refused"


class DrillRefused(NefiaError):
    """A failover drill would be unsafe, could not be observed, or was not confirmed."""

    code = "drill_refused"


# Requests.


class InvalidArgument(NefiaError):
    """A parameter is missing, unknown, or has an invalid value."""

    code = "invalid_argument"


class UnknownAction(NefiaError):
    """The daemon has no action of this name, perhaps because it is an earlier version."""

    code = "unknown_action"


class TooLarge(NefiaError):
    """A request, a value in it, or its answer exceeds a fixed limit."""

    code = "too_large"


class OutcomeUnknown(NefiaError):
    """No answer came in time, so the change may or may not have happened.

    Details: `request_id`, under which the request can be repeated safely.
    """

    code = "timeout"

    def __init__(
        self, message: str, /, *, changed: Changed = "unknown", hint: str = "", **details: Any
    ) -> None:
        super().__init__(message, changed=changed, hint=hint, **details)


class Conflict(NefiaError):
    """The request contradicts the current state of a record, or reuses a request id."""

    code = "conflict"


class LossNotAccepted(NefiaError):
    """The request would cause a loss whose code is not in its `accept`.

    Details: `losses`, each with its `code`, `message` and `remedy`.
    """

    code = "loss_not_accepted"


class NotFound(NefiaError):
    """The named task, session, service, tunnel peer or file does not exist."""

    code = "not_found"


class LeaseLost(NefiaError):
    """The worker's lease on the task is over, or the term of a write to the key-value store is."""

    code = "lease_lost"


class Overloaded(NefiaError):
    """The state is full, or too many requests or clients are waiting."""

    code = "overloaded"


class ShuttingDown(NefiaError):
    """The daemon is stopping, and accepts no more requests."""

    code = "shutting_down"


# This node: its configuration, its disk, its daemon.


class InvalidConfiguration(NefiaError):
    """`nefia.yaml`, or a file that it names, is invalid.

    The message has a line for each mistake. Details: `mistakes`, the list of them, and `places`,
    the same as objects with `line`, `key` and `message`.
    """

    code = "invalid_configuration"


class AddressUnavailable(NefiaError):
    """The daemon cannot listen on a configured address, because it is in use or does not exist
    yet.
    """

    code = "address_unavailable"


class DiskFailed(NefiaError):
    """Reading or writing the data directory failed.

    Details: `full`, which is true if the file system has no space left.
    """

    code = "disk_failed"


class OutOfResources(DiskFailed):
    """The process has run out of memory, threads or file descriptors.

    Like a disk failure, this may be temporary.
    """

    code = "out_of_resources"


def out_of_memory() -> OutOfResources:
    return OutOfResources(
        "This process is out of memory. The stored data are not affected.",
        hint="Raise its memory limit or free memory on the machine, then start it again.",
        full=False,
    )


def lack_of_resources(error: BaseException) -> OutOfResources | None:
    """Return the error to show if `error` is a lack of memory, descriptors or threads."""
    number = error.errno if isinstance(error, OSError) else None
    if isinstance(error, MemoryError) or number == errno.ENOMEM:
        return out_of_memory()
    if number in (errno.EMFILE, errno.ENFILE):
        return OutOfResources(
            "This process cannot open more files. The stored data are not affected.",
            hint="Raise the limit on open files (LimitNOFILE=, ulimit -n, fs.file-max).",
            full=False,
        )
    if isinstance(error, RuntimeError) and str(error) == "can't start new thread":
        return OutOfResources(
            "This process cannot start a thread. The stored data are not affected.",
            hint="Raise its limit on memory or on tasks (TasksMax=, ulimit -u).",
            full=False,
        )
    return None


class Undecodable(NefiaError):
    """Stored data match their checksums, but this build of nefia cannot load them."""

    code = "undecodable"


class DataDamaged(NefiaError):
    """Stored data are corrupt: a checksum or a length is wrong.

    Details: `index` of the first corrupt entry, if it is known.
    """

    code = "data_damaged"


class DataInUse(NefiaError):
    """Another process is using the data directory or the admin socket."""

    code = "data_in_use"


class OtherNode(NefiaError):
    """The data directory, or the node that answers, has a different node id than expected."""

    code = "other_node"


class NewerFormat(NefiaError):
    """The data or the request needs a newer version of nefia than this node or another member
    runs.
    """

    code = "newer_format"


class OldFormat(NefiaError):
    """The data directory has an older log format, and cannot be migrated in its present state."""

    code = "old_format"


class Permission(NefiaError):
    """The caller may not use the admin socket, a file, or the requested action."""

    code = "permission"


class NotSignedIn(NefiaError):
    """The sign-in to the portal has expired or was revoked."""

    code = "not_signed_in"


class TLSFailed(NefiaError):
    """A certificate or key is missing or invalid, or a TLS handshake failed."""

    code = "tls"


class Refused(NefiaError):
    """An embedding program's state machine rejected the command, and changed nothing."""

    code = "refused"


class OtherMachine(NefiaError):
    """The command or the data is for a state machine that this node, or too many others, lack."""

    code = "other_machine"


class MachineFailed(NefiaError):
    """An embedding program's state machine raised an exception other than Refused.

    Details: `machine`, its name.
    """

    code = "machine_failed"


class ServiceFailed(NefiaError):
    """A service did not start, exited, or could not be reloaded."""

    code = "service_failed"


class Reverted(NefiaError):
    """A pushed version has failed its trial, and the last good version serves again."""

    code = "reverted"


class GuardLost(NefiaError):
    """The guard has exited or refuses this daemon, so no external service may run."""

    code = "guard_lost"


class NoDaemon(NefiaError):
    """No daemon answers on the admin socket.

    Details: `socket`, the path that was tried.
    """

    code = "no_daemon"


BY_CODE: dict[str, type[NefiaError]] = {kind.code: kind for kind in NefiaError.__subclasses__()}
BY_CODE[OutOfResources.code] = OutOfResources


# Exception groups, as nurseries raise them.


def first_of(error: BaseException) -> BaseException:
    """Return the first error in a group, however deeply nested, or `error` if it is no group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def unwrapped(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first error if all are expected failures. A group that holds a bug stays whole."""
    errors, others = group.split(
        lambda error: isinstance(error, NefiaError) or lack_of_resources(error) is not None
    )
    if errors is None or others is not None:
        return group
    first = first_of(errors)
    return lack_of_resources(first) or first
