"""The daemon's end of the admin API: one JSON object a line over a Unix socket.

- `server` and `socket_file` serve the socket, and `actions` performs the requests.
- `worker_gate` decides which requests the workers' socket serves.
- `protocol` and `parser` check requests against `nefia.api`, and `views` builds results.
- `redaction` removes what programs have printed from a result.

See docs/reference/admin-api.md. The other end is `nefia.client`.
"""
