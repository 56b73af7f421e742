"""The short timeouts of docs/operate/timeouts.md."""

FAST_PROFILE = {"leader_lease": "150ms", "heartbeat_timeout": "350ms", "election_timeout": "350ms"}
VIP_PROFILE = {"leader_lease": "200ms", "heartbeat_timeout": "250ms", "election_timeout": "250ms"}
