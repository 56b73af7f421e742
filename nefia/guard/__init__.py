"""The guard: a small, separate process that enforces the lease on the leader's services.

A daemon that is frozen, deadlocked, suspended or killed cannot stop its services. So only the guard
starts and stops them, and it stops them by itself when the lease ends. It imports little, so that
it stays small and in memory, and it never blocks. See docs/design/guarantees.md.

* `state_machine` decides until when services may run, `lifecycle` what each service does next,
  `syncs` when their shares have all their writes, and `fence_proof` when to prove that a tenure is
  over. They are pure, and return `effects`.
* `stop_budget` divides the time in which the services must end.
* `loop` performs the effects, through the kernel interfaces in `nefia.linux`. It leaves the calls
  that may wait for a lock to `lock_threads`.
* `processes` starts, finds and kills commands. `stop_relay` signals a worker, and spares its jobs.
* `output` reads what they print. `console` gives one the streams of `nefia service exec` instead.
* `watchdog` is a second process, which fences if the guard is stuck.
* `kinds` turns each service of nefia.yaml into a `plan`.
* `ipc` defines the messages to and from the daemon, and `connection` carries them.
* `fence_notifier` sends the proof to the other members.
* `identity` lets the next daemon tell whether this guard has demoted its hooks.
* `commands` and `sandbox` give commands their environment and explain their failures.
* `__main__` starts the process, and `logger` writes its log.
"""

# The environment variables that every command of a service gets.
NODE_ID, CLUSTER_ID, ROLE = "NEFIA_NODE_ID", "NEFIA_CLUSTER_ID", "NEFIA_ROLE"
TERM, REASON = "NEFIA_TERM", "NEFIA_REASON"
OWN_SOCKET = "NEFIA_OWN_SOCKET"
"""The admin socket of the daemon that has started the service. `kv` always goes by it. A
service's other commands do only if the machine has no other daemon that they may be meant for."""
OWN_WORKER_SOCKET = "NEFIA_OWN_WORKER_SOCKET"
"""The same for the workers' socket, if there is one. A client that may not use the admin socket
turns to it."""
SOCKET = "NEFIA_SOCKET"
"""Only a service with `queues` or `keys` gets this one, which names the socket of its own."""
STOP_TIMEOUT = "NEFIA_STOP_TIMEOUT"
"""Only workers get this one, both commands and units, so that they can return their jobs before
they are killed."""
STATE_DIR = "NEFIA_STATE_DIR"
"""Workers get this one, so that they find the daemon that has started them
(`config.queue_worker.works_for_own_daemon`). So do services that cannot read it in nefia.yaml."""
FOLLOWER = "follower"

LEFTOVERS_ENVIRONMENT = {CLUSTER_ID: "", TERM: "0", REASON: "an earlier guard has left it"}
"""The environment of commands that remove what an earlier guard left. Its term is unknown, and a
new guard does not know the cluster yet. The node ID is inherited from the guard's environment."""
