"""The worker that `nefia queue work` is (`cli.queue.work` has its options).

`pool` runs and stops its threads. `task_command` runs a task's command on this machine, and `fleet`
on a host. Both build on `attempts`, and store a `result`.
"""
