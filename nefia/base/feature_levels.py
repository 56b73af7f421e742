"""What each feature level has brought.

Members of two releases run side by side during an upgrade, so a member may use something new only
once the others know it. Each node announces its level in the handshake, and `state.codec.FEATURES`
explains how a level comes into force for the log.

A command, a record, a later field and a call between members each declare their own level. The
constants here are for all other behaviour that depends on a level.
"""

# Level 1, before 0.2.0: sessions, the task queue, tenures and the history.

# Level 2, before 0.2.0: the peers of tunnels, and sweeping the queue.

# Level 3, in 0.2.0: signed statements, the state's limit, and disabled peers.

ATTEMPTS_LEVEL = 3
"""Every member heeds the recorded attempts of a failing service."""
WELCOME_AGAIN_LEVEL = 3
"""A peer can be greeted again on a connection. An older one is probed on a new connection."""

# Level 4, in 0.3.0: the portal's grants, access rules, gateways and services' files.

CODED_LEVEL = 4
"""The history stores an event's code and data, instead of its sentence."""
DATAGRAM_LEVEL = 4
"""A peer takes heartbeats and their answers by UDP too."""
FILE_SETS_LEVEL = 4
"""A push may have a service's `files:`."""
GATEWAY_LEVEL = 4
"""A member can load a configuration with the key `gateway`."""
LATE_LEVEL = 4
"""A member knows the connection on which an expired certificate is renewed."""
PORTAL_LEVEL = 4
"""A member can load a configuration with `kind: portal`."""
PROFILES_LEVEL = 4
"""A peer has an owner, a group and settings for its file."""
STANDING_LEVEL = 4
"""Calls share a standing connection. An older member knows only `net.old_calls`."""
SURVEY_LEVEL = 4
"""A member takes part in the survey of who reaches whom."""

# Level 5, in 0.4.0: people, passkeys and sealed secrets.

NOTE_LEVEL = 5
"""A peer takes notes by UDP. An older one takes them only on a connection."""
UPLINKS_LEVEL = 5
"""Every member checks its uplinks. An older one would seem better during a fault that it shares."""

# Level 6, in 0.5.0: copies of open connections, the connection log, and rechecks with a deadline.

NAT_LEVEL = 6
"""A member can load a configuration with the keys `nat` and `nat_source`."""
ORIGINS_LEVEL = 6
"""A grant records where it was made."""
PING_LEVEL = 6
"""A member answers a `Ping`, by which round trips are measured."""
SOURCES_LEVEL = 6
"""No command copies a person's group to a device (`state.tunnels.group_sources`)."""

# Level 7, in 0.6.0: alerts, scheduled jobs and long results.

ALERTS_LEVEL = 7
"""A member sends alerts for the leader."""
CONDITIONS_LEVEL = 7
"""The history records every condition. Before, it has only the events of earlier releases."""
CONGESTION_LEVEL = 7
"""A member knows the cause `LinkCongested`."""
FIXED_CHARACTERS_LEVEL = 7
"""Which characters a name may have no longer depends on the version of Python."""

# Level 8, in 0.7.0: access policies with names and expectations, the hub's DNS, and roles.

BACKUPS_LEVEL = 8
"""A backup's greatest age can be set, and its excess is an alert."""
NAME_SERVERS_LEVEL = 8
"""The record of a device's file has its name servers."""
NOTICE_LEVEL = 8
"""A leader knows the notices of crash loops and late jobs. An older one sends a false all-clear."""
RECEIPTS_LEVEL = 8
"""A server sends tests of alerts for another, and says who has got a message."""
ROLES_LEVEL = 8
"""A member tells a role from any other check."""

# Level 9, in 0.8.0: the key-value store, and expectations about all other groups.

FINISHES_JOBS_LEVEL = 9
"""A member can load a configuration with the key `finishes_jobs`, and knows the events of the
wait for jobs."""
STARVATION_LEVEL = 9
"""A member reports that it gets too little CPU time, and knows the cause `LacksCpu`."""

# Level 10, in 0.9.0: the slots of the store's writers, and more keys and the logs of commands.

COMMAND_KEYS_LEVEL = 10
"""A member can load a configuration with the keys `directory`, `env_file` and `stop_signal`."""
COMPOSE_LEVEL = 10
"""A member can load a configuration with `kind: compose`."""
SERVICE_LOGS_LEVEL = 10
"""A member tells another what its services have printed."""
OPENINGS_LEVEL = 10
"""A member knows the event for a gain of a guarded address."""
SLOTS_LEVEL = 10
"""A leader knows the parameters of a writer's slot, and the state keeps slots."""

OLDEST_LEVEL = 10
"""The previous release's level. An older peer is refused, and older data is raised to it."""
HOW_TO_UPGRADE = (
    "upgrade all members to nefia 0.9.0 first, one release at a time; or stop nefia on all "
    "members, upgrade them, and start them again"
)

# Level 11, in 0.10.0: safe defaults.

SAFE_DEFAULTS_LEVEL = 11
"""A member knows the keys, commands and rules of 0.10.0, which refuse what 0.9.0 warned of."""

NEWEST_LEVEL = 11
