"""`nefia queue`: the cluster's task queue."""

import click

from nefia.cli.framework import Group, LazyCommands

COMMANDS = {
    "ack": "nefia.cli.queue.manage:ack",
    "cancel": "nefia.cli.queue.manage:cancel",
    "claim": "nefia.cli.queue.manage:claim",
    "extend": "nefia.cli.queue.manage:extend",
    "fail": "nefia.cli.queue.manage:fail",
    "list": "nefia.cli.queue.manage:list_tasks",
    "push": "nefia.cli.queue.push:push",
    "remove": "nefia.cli.queue.manage:remove",
    "retry": "nefia.cli.queue.manage:retry",
    "set": "nefia.cli.queue.manage:set_key_lifetime",
    "show": "nefia.cli.queue.manage:show_one",
    "stats": "nefia.cli.queue.manage:stats",
    "work": "nefia.cli.queue.work:work",
}


@click.group(cls=Group, commands=LazyCommands(COMMANDS))
def queue() -> None:
    """Push, run and manage tasks in the replicated queue."""
