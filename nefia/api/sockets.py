"""The sockets that serve the admin API, and the limit of a line. Both ends share these."""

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
