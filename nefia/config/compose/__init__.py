"""What nefia learns from Docker about a service of `kind: compose`. All of it blocks.

nefia asks `docker compose config` what a project is, judges that answer, and starts that answer.

* `engine` asks Docker's daemon, and `command` runs Compose.
* `project` reads a project, and `named_files` finds the files that Compose reads for it.
* `checks` says why a project cannot run here, and `pushed` does so for files that are not here yet.
  The reasons are in `keys`, `lacks`, `health` and `local_data`.
* `tags` says whether two versions of a Compose file differ only in their images.

`guard.kinds.compose` starts and fences a project, and `services.compose` watches its containers.
"""
