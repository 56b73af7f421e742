"""`nefia config push`: gives all members one node's services and their files.

The command signs the digest of a bundle (`nefia.config.push`) with the operator key, and hands the
statement to its own daemon, which packs the same bundle. The daemon never holds the key, and the
command signs nothing that the daemon has supplied, unless it has verified it or the operator
insists. A rollback is a push of a kept bundle. Then (`sender`):

1. **Check.** Each reachable member fetches the bundle, validates it, and says what would change
   (`review`).
2. **Store.** After the operator's confirmation, each makes it durable.
3. **Commit.** Once so many servers have it that every majority includes one, the statement goes
   into the log (`nefia.provisioning.statements`). The push no longer depends on its sender.
4. **Install.** Each member sees the statement, fetches the bundle from any other if it lacks it,
   writes the files and reloads (`receiver`). Until then it starts no service. The leader first
   stops the services that restart for those files (`installer`).
5. **Try.** The leader watches the changed services and their dependants (`planner`). If one fails,
   it commits a rollback that the command has signed and stored with the push (`trials`, `judge`).

Every member verifies the signature and the digest itself, at each step. `bundles` moves the files,
`collector` fills the gaps in a server's history, and `messages` has the requests between members.
"""
