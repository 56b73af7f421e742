"""One node: the Raft core, its storage, its connections and the state machine, wired together.

node                `Node`: builds the parts below and runs their tasks
replication/        drives the Raft core: proposals, applying, forwarding, log repair
cluster/            bootstrap, discovery, membership changes, duplicate clusters
placement/          keeps the leadership on a node that can run the services
outages/            records why the leadership has changed, and the services' downtime
snapshot/           takes, sends, installs and repairs snapshots
monitors/           background checks that produce warnings
conditions/         the one list of faults, warnings and notices, and its record in the history
leader_services     the node's interface to the services
fence_proofs        a guard's proof that the previous leader's services are gone
returning_members   members that a leader hears late in its term
history             records events in the cluster's history
housekeeping        the leader's periodic changes: cluster time and retention
job_wait            the wait for the workers' jobs before a planned stop
switchover_lock     lets only one switchover run at a time
claim_waiters       claims that wait for a task
watchers            clients that watch events
settings            the part of the configuration that a node needs
status              the JSON objects of `cluster status` and `cluster members`
"""
