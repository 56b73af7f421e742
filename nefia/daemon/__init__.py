"""The daemon, which is the only package that wires the others together.

`main` is the entry point of `nefia daemon`, and `embedding` that of a program with a node inside.
Both run a `daemon.Daemon`. `runtime` tunes the process, `logs` sets up the log, `ports` opens
listeners, `reload` handles SIGHUP, `known_peers` remembers the members and `known_addresses` what
their names resolve to, and `http` serves health checks, metrics and the status page.
"""
