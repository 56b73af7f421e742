"""The tools that the MCP server is expected to offer."""

READING = {
    "nefia.cluster.status",
    "nefia.cluster.members",
    "nefia.cluster.conditions",
    "nefia.cluster.history",
    "nefia.service.list",
    "nefia.service.logs",
    "nefia.queue.stats",
    "nefia.queue.list",
    "nefia.queue.show",
    "nefia.session.list",
    "nefia.kv.get",
    "nefia.kv.list",
    "nefia.person.list",
}
MENDING = {"nefia.cluster.transfer_leader", "nefia.service.restart", "nefia.queue.retry"}
OF_PEOPLE = {"nefia.person.rename", "nefia.person.delete"}
MEMBERSHIP = {"nefia.cluster.init", "nefia.cluster.add_peer", "nefia.cluster.remove_peer"}
OF_COMMANDS = {f"nefia.command.{each}" for each in ("run", "wait", "output", "cancel", "retry")}
