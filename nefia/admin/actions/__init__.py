"""The actions of the admin API: what each one takes, and how the node performs it.

`cluster`, `service`, `queue`, `session` and `tunnel` each define the actions of one subject, with
their descriptions, parameters and handlers. `action` has the types for such definitions, `context`
what the handlers share, and `table` collects all definitions. `dispatcher` routes a request to its
handler or forwards it to the leader. `requeue` returns the tasks of claims whose client has gone.
"""
