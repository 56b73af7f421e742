"""`nefia cluster recover`: continuing after the loss of the quorum (docs/operate/lost-quorum.md).

`plan` decides, and is pure. `execute` reads data directories, probes addresses and writes.
`rollback` returns to a log that was set aside.

Raft's guarantees do not hold here, and the decision is the operator's. These modules guard against
making it by mistake, on the wrong node, or beside a cluster that is still running.
"""
