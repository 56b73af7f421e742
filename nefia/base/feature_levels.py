"""What each feature level has brought.

Members of two releases run side by side during an upgrade, so a member may use something new only
once the others know it. Each node announces its level in the handshake, and `state.codec.FEATURES`
explains how a level comes into force for the log.

A command, a record, a later field and a call between members each declare their own level. The
constants here are for all other behaviour that depends on a level. Those up to `OLDEST_LEVEL`
matter only to stored data.

     1  before 0.2.0  sessions, the task queue, tenures and the history
     2  before 0.2.0  the peers of tunnels, and sweeping the queue
     3  0.2.0         signed statements, the state's limit, and disabled peers
     4  0.3.0         the portal's grants, access rules, gateways and services' files
     5  0.4.0         people, passkeys and sealed secrets
     6  0.5.0         copies of open connections, the connection log, and rechecks with a deadline
     7  0.6.0         alerts, scheduled jobs and long results
     8  0.7.0         access policies with names and expectations, the hub's DNS, and roles
     9  0.8.0         the key-value store, and expectations about all other groups
    10  0.9.0         the slots of the store's writers, and more keys and the logs of commands
    11  0.10.0        safe defaults
    12  0.11.0        pushes on trial, a bounded and ordered queue, and one holder of a key
    13  0.12.0        the version with which each service has passed, and a task's facts as fields
"""

CODED_LEVEL = 4
"""The history stores an event's code and data, instead of its sentence."""

OLDEST_LEVEL = 12
"""The previous release's level. An older peer is refused, and older data is raised to it."""
HOW_TO_UPGRADE = (
    "upgrade all members to nefia 0.11.0 first, one release at a time; or stop nefia on all "
    "members, upgrade them, and start them again"
)
BEFORE_UPGRADE = "Before the upgrade:"
"""Begins each note of `config check` on a step that only the operator can judge. The scripts that
upgrade look for it in the output, and stop until they get `--yes`."""

SAFE_DEFAULTS_LEVEL = 11
"""An entry follows the rules of 0.10.0, which refuse what 0.9.0 warned of."""

LEVEL_OF_0_11 = 12
"""An entry follows the rules of 0.11.0, such as those for a bounded and ordered queue."""

LEVEL_OF_0_12 = 13
"""A member knows the keys, commands and rules of 0.12.0."""

NEWEST_LEVEL = 13
