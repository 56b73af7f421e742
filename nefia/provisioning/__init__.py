"""The protocols by which members with mTLS get their certificates and their services' files.

* `statements` decides which of the operator's signed orders in the log a node accepts.
* `push` gives all members one node's services and their files.
* `certificates` does what `certificate_needs` says: a renewal by the `ca_holder`, or a step of a CA
  `rotation`. Both depend on the members' `certificate_reports`.
* `late_renewal` renews an expired member over a `renewal_connection`, by the date of `wall_clock`.
* `reloader` loads certificates whose files have changed.
* `invitations` admits new machines with a `join_answer`, whose files `join_files` writes.

`provisioner` wires them together. They read no clock and start no thread but through
`clocks_and_io`, so that they run in the simulator.
"""
