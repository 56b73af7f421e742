"""The library for users' programs, and the command line's end of the admin API.

- `admin_client` sends one request. `state_dir` finds its daemon, and `attempts` decides when to
  repeat it.
- `typed_client`, `kv_client` and `worker` are `nefia.Client` and `nefia.Worker`. `async_client` and
  `async_worker` are the same for Trio and asyncio, and `calls` has the methods of both clients.
- A worker's `courier` claims, extends and reports its `held_tasks`.

Nothing here may import a slow package, since every command and every worker starts with it.
"""
