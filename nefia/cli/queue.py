"""`nefia queue`: the cluster's task queue."""

import click

from nefia.cli.framework import Group, LazyCommands

COMMANDS = {
    "ack": "nefia.cli.tasks.manage:ack",
    "cancel": "nefia.cli.tasks.manage:cancel",
    "claim": "nefia.cli.tasks.manage:claim",
    "extend": "nefia.cli.tasks.manage:extend",
    "fail": "nefia.cli.tasks.manage:fail",
    "list": "nefia.cli.tasks.manage:list_tasks",
    "push": "nefia.cli.tasks.push:push",
    "remove": "nefia.cli.tasks.manage:remove",
    "retry": "nefia.cli.tasks.manage:retry",
    "show": "nefia.cli.tasks.manage:show_one",
    "stats": "nefia.cli.tasks.manage:stats",
    "work": "nefia.cli.tasks.work:work",
}


@click.group(cls=Group, commands=LazyCommands(COMMANDS))
def queue() -> None:
    """Push, run and manage tasks in the replicated queue."""
