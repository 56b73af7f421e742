"""The admin API: one JSON object a line over a Unix socket (SPEC 4).

What both ends must agree on is here, since the client imports nothing heavier than json.
"""

SOCKET_NAME = "admin.sock"
"""The socket's name within the state directory."""

MAX_LINE_BYTES = 1 << 20
"""The longest request or answer, without and with its newline respectively."""

MAX_IMPORTED_PEERS = 1_000
"""In one `tunnel_import`."""

READING_ACTIONS = frozenset(
    {
        "status",
        "members",
        "settings",
        "history",
        "service_list",
        "session_get",
        "session_list",
        "queue_get",
        "queue_list",
        "queue_stats",
        "tunnel_list",
        "watch",
    }
)
"""Actions that change nothing, so that a lost answer to one of them leaves no doubt behind."""
