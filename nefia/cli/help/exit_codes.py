"""What the exit codes mean: the one table behind `--help`, the man page and the references."""

from nefia.base.errors import (
    EXIT_DEGRADED,
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_NO_DAEMON,
    EXIT_NO_LEADER,
    EXIT_PERMISSION,
    EXIT_REFUSED,
    EXIT_REVERTED,
    EXIT_UNKNOWN_OUTCOME,
    EXIT_USAGE,
)

EXIT_OK = 0

OF_ANY_COMMAND = {
    EXIT_OK: "Success.",
    EXIT_FAILED: "The command has failed.",
    EXIT_USAGE: "The usage or the configuration is wrong.",
    EXIT_DEGRADED: "`nefia status --check` has found a problem.",
    EXIT_NO_LEADER: "There is no leader, no quorum or no cluster.",
    EXIT_REFUSED: "A safety check has refused the command.",
    EXIT_PERMISSION: "Permission is denied, or TLS has failed.",
    EXIT_UNKNOWN_OUTCOME: "The outcome is unknown. The error says how to find it out.",
    EXIT_NO_DAEMON: "No daemon answers.",
    EXIT_REVERTED: "A pushed version has failed, and the last good version serves again.",
    EXIT_INTERRUPTED: "Ctrl-C has interrupted the command.",
}

_OF_A_TRIAL = {
    EXIT_OK: "The new version is in force. If you have stopped a service that it changes, the "
    "start of that service resumes the trial.",
    EXIT_FAILED: "With `service_failed`, the new version has failed, and no good version serves.",
    EXIT_UNKNOWN_OUTCOME: "The result is not known yet, as when no leader answers, or when no "
    "version could run for ten minutes. `nefia config history` has it later.",
    EXIT_REVERTED: "The new version has failed, and the last good version serves again.",
}
_OF_A_TASK = {
    EXIT_OK: "The task is added. With --wait, it has also succeeded.",
    EXIT_FAILED: "With --wait, the task has not succeeded.",
    EXIT_UNKNOWN_OUTCOME: "With --wait, the task is still unfinished after --timeout.",
}
_OF_A_SUSPENSION = {
    EXIT_FAILED: "The change may be made, but access goes on: the hub has not applied it, or a "
    "device works whose owner is only a label from an older release.",
}
_OF_A_COPY = {
    EXIT_FAILED: "If the error says so, FILE is written, but may be out of date.",
}

OF_COMMAND = {
    "backup": _OF_A_COPY,
    "status": {EXIT_DEGRADED: "With --check, this node sees a fault or a warning."},
    "config push": _OF_A_TRIAL,
    "config rollback": _OF_A_TRIAL,
    "drill": {
        EXIT_OK: "The failover has kept every guarantee, whatever the tunnels' tests show.",
        EXIT_FAILED: "A guarantee was broken.",
        EXIT_REFUSED: "The drill was refused, and has done nothing.",
    },
    "person remove": _OF_A_SUSPENSION,
    "person suspend": _OF_A_SUSPENSION,
    "queue push": _OF_A_TASK,
    "service run": _OF_A_TASK,
    "session exec": {255: "ssh or nefia has failed. Any other code is the remote command's own."},
    "snapshot save": _OF_A_COPY,
    "tunnel test": {
        EXIT_OK: "The handshake works, and no step has failed.",
        EXIT_FAILED: "A step has failed, or DEVICE is unknown.",
        EXIT_USAGE: "HOST is neither an address nor a name.",
        EXIT_REFUSED: "It could not try a handshake, or a step has failed because the hub moved "
        "meanwhile.",
    },
}
"""The codes that tell more for one command. Its other codes are those of any command."""
