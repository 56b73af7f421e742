"""How the node performs the actions of the admin API.

`cluster`, `service`, `queue`, `session` and `kv` each have the handlers of one subject, whose
actions `nefia.api` declares. `hub` and `provisioning` perform their own. `action` binds a
declaration to its handler, and `context` has what the handlers share. `dispatcher` routes a request
to its handler or forwards it to the leader, which `relay` does in batches. `requeue` returns the
tasks of claims whose answer no client has got.
"""
