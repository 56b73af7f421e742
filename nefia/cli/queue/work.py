"""`nefia queue work`: its options. `cli.worker` does the work."""

import os
import shutil
import socket
import sys
from contextlib import AbstractContextManager
from typing import Any

import click
from click.core import ParameterSource

from nefia.base.errors import InvalidArgument
from nefia.cli.completion import queue_names
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import duration, streaming
from nefia.cli.output import note
from nefia.guard import STOP_TIMEOUT, TERM
lazy from nefia.base.bell import after_ring
lazy from nefia.cli.worker.attempts import Attempts, Secrets
lazy from nefia.cli.worker.fleet.host_command import HostCommand
lazy from nefia.cli.worker.fleet.ssh_command import SshCommand
lazy from nefia.cli.worker.fleet.ssh_connections import Connections
lazy from nefia.cli.worker.pool import Pool
lazy from nefia.cli.worker.task_command import TaskCommand
lazy from nefia.client.command_workers import DetachingWorker, DrainingWorker
lazy from nefia.client.typed_client import Client
lazy from nefia.client.worker import Worker

MAX_CONCURRENCY = 64
"""Each worker keeps a connection to the daemon, which limits their number."""
MAX_EXIT_CODE = 255
STOPPING_SECONDS = 60.0
"""How long after its time limit a command on a host raises a notice."""
MAX_EXPECTED_SECONDS = 365 * 86400.0


def _exit_codes(
    context: click.Context, parameter: click.Parameter, text: str | None
) -> frozenset[int] | None:
    if text is None:
        return None
    valid = {str(code): code for code in range(1, MAX_EXIT_CODE + 1)}
    try:
        return frozenset(valid[word.strip()] for word in text.split(","))
    except KeyError:
        raise click.BadParameter("write exit codes from 1 to 255, such as 75,255") from None


@click.command(cls=NefiaCommand)
@click.argument("command", metavar="-- COMMAND...", nargs=-1, required=True)
@click.option("--queue", required=True, shell_complete=queue_names, help="The queue to work on.")
@click.option("--host", default="", help="Only tasks for this host.")
@click.option(
    "--or-no-host",
    is_flag=True,
    help="With --host, also take tasks that have no host. Alone, take only those.",
)
@click.option("--worker", help="The worker's name. By default, this host and this pid.")
@click.option(
    "--concurrency",
    type=click.IntRange(1, MAX_CONCURRENCY),
    default=1,
    metavar="N",
    help="How many commands run at once. By default, 1.",
)
@click.option(
    "--time-limit",
    default="1h",
    metavar="DURATION",
    callback=duration,
    help="Stop a command after this long, and fail the attempt. By default, 1h; 0 is no limit. "
    "With --ssh, it then has the exit code 124, and the default only raises a notice.",
)
@click.option("--raw", is_flag=True, help="Pass a payload that is a string as text, not as JSON.")
@click.option(
    "--ssh",
    "is_ssh",
    is_flag=True,
    help="COMMAND is ssh with its options. Run each payload with it on the task's host, and retry "
    "only if the payload has not begun. A host's payloads run one at a time, in order, and go on "
    "without the worker.",
)
@click.option(
    "--unordered",
    is_flag=True,
    help="With --ssh: run a host's payloads at once, and in any order.",
)
@click.option(
    "--keep-connections",
    default="1m",
    metavar="DURATION",
    callback=duration,
    help="With --ssh: how long a host's connection waits for its next payload. By default, 1m; 0 "
    "logs in again for each.",
)
@click.option(
    "--retry-on",
    metavar="CODE,...",
    callback=_exit_codes,
    help="Only these exit codes fail the attempt, and any other is the task's result. By "
    "default, all but 0 fail it; with --ssh, none does.",
)
@click.option(
    "--retry-after",
    metavar="DURATION",
    callback=duration,
    help="The delay after a failed attempt. By default, 10s at first, then minutes.",
)
@click.option(
    "--mask",
    "masked",
    multiple=True,
    metavar="NAME",
    help="Also keep this environment variable's value out of the stored output.",
)
@click.option(
    "--print-output",
    is_flag=True,
    help="Also print what a command prints, at once and with no value masked.",
)
@click.option(
    "--socket",
    metavar="PATH",
    help="Reach the daemon on this socket. Unlike NEFIA_SOCKET, the commands do not inherit it.",
)
@click.option(
    "--lease",
    default="30s",
    metavar="DURATION",
    callback=duration,
    help="How long a task waits for another worker if this one dies. By default, 30s.",
)
@click.option(
    "--stop-timeout",
    default="10s",
    envvar=STOP_TIMEOUT,
    metavar="DURATION",
    callback=duration,
    help="Exit within this time after SIGTERM. By default, 10s; in a service of nefia, its "
    "stop_timeout and one second.",
)
@click.option("--bell", hidden=True, help="While no task is ready, wait at this pipe as a shell.")
@streaming
@pass_setup
def work(setup: Setup, /, command: tuple[str, ...], **options: Any) -> None:
    """Run a command for each task of a queue.

    The command gets the payload on stdin, and NEFIA_TASK_ID, NEFIA_TASK_HOST, NEFIA_TASK_QUEUE,
    NEFIA_TASK_KEY, NEFIA_ATTEMPT and NEFIA_TOKEN in its environment. No shell is involved. Its exit
    code and the end of its output are stored in the task.

    On SIGTERM or Ctrl-C, running commands may finish. Those that still run a second before
    --stop-timeout is over, or at a second signal, are stopped and their tasks returned. With
    --ssh, the tasks are returned at once, and the next worker collects their results.
    """
    if not options["queue"]:  # The cause is often an unset shell variable.
        raise click.UsageError("--queue must not be empty.")
    if options["unordered"] and not options["is_ssh"]:
        raise click.UsageError("--unordered needs --ssh. Other tasks keep no order anyway.")
    if options["print_output"] and options["is_ssh"]:
        raise click.UsageError("--print-output excludes --ssh. Use nefia queue show ID.")
    if shutil.which(command[0]) is None:
        raise InvalidArgument(
            f'"{command[0]}" is not a program that this user can run',
            hint="give the program and each argument as a word of its own, or use sh -c",
        )
    secrets = Secrets(os.environ, options["masked"])
    if secrets.names:
        note(f"In the commands' output, *** replaces the values of {', '.join(secrets.names)}.")
    client = Client(options["socket"] or setup.socket_path())
    attempts: Attempts
    helpers: AbstractContextManager[object]
    if options["is_ssh"]:
        attempts = _on_hosts(command, secrets, client, options)
        helpers = attempts.connections
    else:
        attempts = _on_this_machine(command, secrets, options)
        helpers = attempts.keepers
    kind: type[Worker] = DrainingWorker if options["bell"] else Worker
    if options["is_ssh"]:
        kind = DetachingWorker
    workers = [
        kind(
            client,
            options["queue"],
            attempts.run,
            name=options["worker"] or f"{socket.gethostname()}:{os.getpid()}",
            host=options["host"],
            or_no_host=options["or_no_host"],
            lease=options["lease"],
            # A command that waits behind another would keep its host idle.
            claim_ahead=not options["is_ssh"],
            in_order=options["is_ssh"] and not options["unordered"],
        )
        for _ in range(options["concurrency"])
    ]
    pool = Pool(workers, attempts, options["stop_timeout"])
    with helpers:
        pool.run(client.socket)
    # The signals have their default actions again, so a later one ends this process or the shell.
    if options["bell"] and not pool.was_signalled:
        sys.stdout.flush()
        waiting = after_ring(options["bell"], sys.orig_argv)
        os.execv(waiting[0], waiting)


def _on_this_machine(
    command: tuple[str, ...], secrets: Secrets, options: dict[str, Any]
) -> TaskCommand:
    return TaskCommand(
        argv=command,
        secrets=secrets,
        is_raw=options["raw"],
        prints_output=options["print_output"],
        time_limit=options["time_limit"] or None,
        lease_seconds=options["lease"],
        retry_on=options["retry_on"],
        retry_after=options["retry_after"],
    )


def _on_hosts(
    ssh: tuple[str, ...], secrets: Secrets, client: Client, options: dict[str, Any]
) -> HostCommand:
    """Only a limit that the operator has written stops a command, which may be an upgrade."""
    expected_seconds = options["time_limit"]
    source = click.get_current_context().get_parameter_source("time_limit")
    limit = None
    if expected_seconds and source is not ParameterSource.DEFAULT:
        limit = expected_seconds
        expected_seconds = min(limit + STOPPING_SECONDS, MAX_EXPECTED_SECONDS)
    term = os.environ.get(TERM, "")
    return HostCommand(
        client=client,
        connections=Connections(SshCommand(ssh), options["keep_connections"]),
        secrets=secrets,
        time_limit=limit,
        expected_seconds=expected_seconds,
        term=int(term) if term.isascii() and term.isdigit() else 0,
        retry_on=options["retry_on"] or frozenset(),
        retry_after=options["retry_after"],
    )
