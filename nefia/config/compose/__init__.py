"""What nefia learns from Docker about a service of `kind: compose`. All of it blocks.

nefia parses no Compose file. It asks `docker compose config`, so that a file means what it means
for `docker compose up`.

* `engine` asks Docker's daemon.
* `project` reads a project.
* `local_data` finds the data that a failover would leave behind.
* `checks` says why a project cannot run here, and `pushed` does so for files that are not here yet.

`guard.kinds.compose` starts and fences a project, and `services.compose` watches its containers.
"""
