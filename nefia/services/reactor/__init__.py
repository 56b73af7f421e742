"""The Reactor: events of managed hosts come in, tasks come of them (SPEC 10). On the leader only.

`events` and `rules` are pure: a message becomes an event, and an event the tasks that its rules
want. `listener` takes the connections of beacons, `own_events` reads the cluster's own from its
history. `outbox` has done, by `performing`, what is not for a user's queue. `service` is all of
these in one tenure, as the supervisor starts and stops it; `sender` sends an event to who leads.
"""
