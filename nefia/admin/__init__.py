"""The admin API: one JSON object a line over a Unix socket. See docs/reference/admin-api.md.

- `server` and `socket_file` are the daemon's end, and `actions` performs the requests.
- `worker_gate` decides which requests the workers' socket serves.
- `client`, `typed_client`, `kv_client` and `worker` are the clients. `async_client` and
  `async_worker` are the same for Trio and asyncio, and `calls` has the methods of both.
- `state_dir` finds their daemon, and `attempts` decides when they retry.
- `protocol`, `parser` and `parameters` check requests against `nefia.api`, and `views` builds
  results.
- `redaction` removes what programs have printed from a result.
- `why` explains a status in plain words.

The constants that both ends share are here, since the client must import nothing heavy.
"""

SOCKET_NAME = "admin.sock"
"""The socket's name within the state directory."""
WORKER_SOCKET_NAME = "workers.sock"
"""The name of the workers' socket within `worker_socket.directory`."""
SERVICE_SOCKET_NAME = "service.sock"
"""The name of the socket of a service that has `queues` or `keys`."""
SOCKET_VARIABLE = "NEFIA_SOCKET"
"""The environment variable that makes clients use another socket than the state directory's."""
GRANT_HINT = "give the service the queues: and keys: that it needs in nefia.yaml, and push that"
"""For a service whose user has no socket."""

MAX_LINE_BYTES = 1 << 20
"""The longest request (without its newline) and the longest answer (with it)."""
