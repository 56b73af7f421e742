"""The daemon's part of `kind: compose`. Only a node that has such a service imports it.

* `fenced` turns a resolved project into the one that the guard starts.
* `containers` lists a project's containers, and judges them.
* `gates` writes and removes the unit file that keeps a project's slice from starting.
* `keeper` maintains those files on every node, and stops containers that run outside the fence.

`guarded.compose_service` starts a project through the guard, and watches it.
"""
