"""`nefia service exec`: run a command as a service, inside its fence."""

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import click
import msgspec

from nefia.base.errors import (
    InvalidArgument,
    NefiaError,
    NoDaemon,
    OutcomeUnknown,
    Permission,
    TooLarge,
)
from nefia.base.text import format_size
from nefia.cli.completion import service_names
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.client.admin_client import connect
lazy from nefia.cli.service.terminal import STDERR, STDIN, STDOUT, own_terminal
lazy from nefia.guard.console import MAX_LINE_BYTES, SOCKET_NAME, Exec, Outcome, line_of

SIGNALLED = 128
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@click.command("exec", cls=NefiaCommand)
@click.argument("name", shell_complete=service_names)
@click.argument("command", nargs=-1, required=True)
@pass_setup
def execute(setup: Setup, name: str, command: tuple[str, ...]) -> int:
    """Run COMMAND as the service NAME, such as its console or an administrative task.

    Write -- before COMMAND. It gets the service's user, variables, directory and confinement, and
    your input and output. The exit code is its own. The service may be stopped, but its data must
    be here. A switchover ends the command, and so does a push that changes the service.

    It needs root on the leader, and a service of the kind `command`.
    """
    _fill_closed_streams()
    with _connected(setup) as daemon, _ending_on_signals(daemon) as signals:
        with own_terminal() as terminal:
            request = Exec(name, command, os.environ.get("TERM", "") if terminal else None)
            _send(daemon, request, terminal.streams if terminal else [STDIN, STDOUT, STDERR])
            if terminal:
                terminal.relay_until_readable(daemon.fileno())
        outcome = _receive(daemon)
    if signals:
        return SIGNALLED + signals[0]
    if outcome.error:
        raise NefiaError.from_json(outcome.error)
    return outcome.code


def _fill_closed_streams() -> None:
    """After `<&-`, the connection to the daemon would get that number, and go to the command."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= STDERR:
        pass
    os.close(descriptor)


def _connected(setup: Setup) -> socket.socket:
    admin = setup.socket_path()
    try:
        daemon = connect(str(admin.with_name(SOCKET_NAME)))
    except Permission:
        raise Permission("only root may run a command as a service", hint="use sudo") from None
    except NoDaemon:
        connect(str(admin)).close()  # It raises the usual error if no daemon runs.
        raise NoDaemon(
            "this node's daemon does not serve `service exec`",
            hint="if nefia was upgraded, restart the daemon",
        ) from None
    daemon.settimeout(None)
    return daemon


@contextmanager
def _ending_on_signals(daemon: socket.socket) -> Iterator[list[int]]:
    """Have the daemon end the command at a signal, which is yielded. A second ends the wait."""
    received: list[int] = []

    def end(number: int, _frame: object) -> None:
        if received:
            raise KeyboardInterrupt
        received.append(number)
        with suppress(OSError):
            daemon.shutdown(socket.SHUT_WR)

    with ExitStack() as stack:
        for number in ENDING_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # As under nohup.
                stack.callback(signal.signal, number, signal.signal(number, end))
        yield received


def _send(daemon: socket.socket, request: Exec, streams: list[int]) -> None:
    try:
        line = line_of(request)
    except UnicodeEncodeError:
        raise InvalidArgument("the command is not UTF-8") from None
    if len(line) > MAX_LINE_BYTES:
        raise TooLarge(
            f"the command is longer than {format_size(MAX_LINE_BYTES)}",
            hint="give it the rest as its input",
        )
    with suppress(ConnectionError):  # The daemon's answer says why.
        socket.send_fds(daemon, [line[:1]], streams)
        daemon.sendall(line[1:])


def _receive(daemon: socket.socket) -> Outcome:
    with suppress(ConnectionError, msgspec.DecodeError), daemon.makefile("rb") as answer:
        return msgspec.json.decode(answer.readline(MAX_LINE_BYTES), type=Outcome)
    raise OutcomeUnknown(
        "the daemon has gone, so its guard ends the command",
        changed="unknown",
        hint="find out how far it has come before you run it again",
    )
