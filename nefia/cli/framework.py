"""The base of all commands: global options, requests to the daemon, and exit codes."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn, Unpack

import click
lazy from click.shell_completion import CompletionItem

from nefia.api.action import Access, Request
from nefia.base.errors import (
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NoDaemon,
    NotInitialized,
    OutcomeUnknown,
    lack_of_resources,
)
from nefia.base.places import require_config
from nefia.cli import output
from nefia.client.admin_client import AdminClient, Answer, CallOptions, new_request_id
from nefia.client.attempts import BETWEEN_LEADERS, RETRY_SECONDS, Attempts, pauses
from nefia.client.state_dir import socket_for_client
lazy from nefia.api.cluster import GetStatus, Init, Via
lazy from nefia.api.remarks import MachineFault, declaration_of
lazy from nefia.cli.help.ending import write_ending
lazy from nefia.config import Config, load

SLOW_SECONDS = 150.0
"""The timeout for a slow action. It exceeds the leader's own for adding a node."""
LEADER_WAIT_SECONDS = 30.0
_LOCAL_CHANGES = ("init", "invite", "config_push", "renew_certificate", "data_accept")
"""The actions that change the cluster although this node answers them itself."""
_PASSING_CHANGES = ("tunnel_probe_admit", "tunnel_probe_end")
"""The changes that their command undoes again."""


def given(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that the user has given, so that a request has its own defaults."""
    return {name: value for name, value in options.items() if value is not None}


def with_retries[T](
    attempt: Callable[[], T],
    seconds: float | None = None,
    *,
    transient: tuple[type[NefiaError], ...] = (*BETWEEN_LEADERS, OutcomeUnknown),
    decisive: tuple[type[NefiaError], ...] = (),
) -> T:
    """Repeat `attempt` while it raises a `transient` error, as it does during a failover.

    `decisive` lists the refusals that prove that no earlier attempt has taken effect.
    """
    deadline = time.monotonic() + (LEADER_WAIT_SECONDS if seconds is None else seconds)
    attempts = Attempts[T](transient=transient, decisive=decisive)
    pause = pauses(RETRY_SECONDS)
    while True:
        try:
            return attempt()
        except NefiaError as error:
            attempts.raise_if_final(error, is_last=time.monotonic() > deadline)
        time.sleep(next(pause))


class Setup:
    """The options that many commands share, and access to the daemon, which obeys them."""

    config: str | None = None
    state_dir: str | None = None
    timeout: float | None = None
    consistency: str | None = None
    request_id: str | None = None
    """None unless the command has `--request-id`."""
    forward: bool = False
    via: Via | None = None
    """The program that the history names beside the user."""
    socket: Path | None = None
    """The socket that a command has chosen by itself."""
    has_changed: bool = False
    """A request of this command has changed something, which no later error may deny."""

    def socket_path(self) -> Path:
        """Return the admin socket's path. Raises InvalidConfiguration and Permission."""
        return self.socket or socket_for_client(state_dir=self.state_dir, config=self.config)

    def load(self) -> Config:
        """Load and validate nefia.yaml. Raises InvalidConfiguration and Permission."""
        return self.load_from(require_config(self.config, os.environ))

    def load_from(self, path: Path) -> Config:
        """Like `load`, for the file at `path`."""
        is_root = os.geteuid() == 0
        return load(
            path,
            state_dir=self.state_dir,
            environ=os.environ,
            is_root=is_root,
        )

    def load_cluster(self) -> Config:
        """Like `load`, but raise NotInitialized if `cluster.enabled` is false."""
        config = self.load()
        if not config.cluster.enabled:
            raise NotInitialized("this node runs without a cluster, since cluster.enabled is false")
        return config

    def call[T](self, request: Request[T], **options: Unpack[CallOptions]) -> T:
        """Like `answer`, for the result alone."""
        return self.answer(request, **options).result

    def answer[T](self, request: Request[T], **options: Unpack[CallOptions]) -> Answer[T]:
        """Ask the daemon. `options` override those of the command line.

        A follower forwards what needs the leader, but a change of the members only with `forward`.
        A change carries a request id, which makes a retry safe.
        """
        is_slow = request.is_slow and self.timeout is None
        slow_seconds = SLOW_SECONDS + request.leader_waits_seconds
        options.setdefault("timeout", slow_seconds if is_slow else self.timeout)
        if request.access is Access.READ:
            consistency = options.setdefault("consistency", self.consistency)
            options["forward"] = consistency != "local"
        elif request.access is not Access.NODE:
            options.setdefault("forward", request.access is Access.CHANGE or self.forward)
            options.setdefault("request_id", self.request_id or new_request_id())
        try:
            with AdminClient(self.socket_path()) as client:
                if self.via and not request.reads_only:
                    from nefia.api.cluster import Identify

                    client.ask(Identify(self.via), timeout=options["timeout"])
                answer = client.answer(request, **options)
        except KeyboardInterrupt:
            if self.request_id:
                output.note(
                    "\nInterrupted. The change may or may not have been made. To repeat it "
                    f"safely, add --request-id {self.request_id}."
                )
            raise
        self.has_changed |= _has_changed(request, answer)
        return answer

    def initialize(self, timeout: float | None, *, force: bool = False) -> str:
        """Bootstrap a cluster and return its id. Raises AlreadyInitialized, among other errors.

        A running daemon does the work. Without one, this process writes the data directory itself.
        """
        self._require_no_machine_fault(timeout)
        try:
            return self.call(Init(force), timeout=timeout).cluster_id
        except NoDaemon:
            config = self.load()
            from nefia.daemon import daemon

            return daemon.initialize(config, force=force)

    def _require_no_machine_fault(self, timeout: float | None) -> None:
        """Raise InvalidConfiguration if a daemon that has no cluster yet shows such a fault."""
        try:
            status = self.call(GetStatus(), timeout=timeout)
        except NefiaError:
            return  # Whatever is wrong with the daemon, the next request reports it.
        found = [each for each in status.faults if issubclass(declaration_of(each), MachineFault)]
        if found and not status.cluster_id:
            raise InvalidConfiguration("\n".join(f"{each.code}: {each.message}" for each in found))


def _has_changed[T](request: Request[T], answer: Answer[T]) -> bool:
    """Return whether an answered request has made a change that outlasts its command."""
    if request.access is Access.NODE:
        return request.action in _LOCAL_CHANGES
    if request.reads_only or request.action in _PASSING_CHANGES:
        return False
    if getattr(request, "dry_run", False):
        return False
    return answer.json.get("changed") is not False


pass_setup = click.make_pass_decorator(Setup, ensure=True)


def remember(context: click.Context, parameter: click.Parameter, value: object) -> None:
    """An option callback that stores the value in `Setup`."""
    if context.resilient_parsing and isinstance(value, str):
        value = os.path.expanduser(value)  # During completion, the shell has not expanded `~`.
    if value is not None:
        setattr(context.ensure_object(Setup), str(parameter.name), value)


def _global_options() -> list[click.Parameter]:
    return [
        click.Option(
            ["--config"],
            metavar="FILE",
            help="The configuration file to use.",
            callback=remember,
            expose_value=False,
            type=click.Path(readable=False),  # Other users may not read it.
        ),
        click.Option(
            ["--state-dir"],
            metavar="DIRECTORY",
            help="The daemon's state directory, which has admin.sock.",
            callback=remember,
            expose_value=False,
            type=click.Path(readable=False),  # admin_group may traverse it, but not list it.
        ),
    ]


def remember_form(context: click.Context, parameter: click.Parameter, value: str) -> None:
    context.meta[output.FORM] = value


class NefiaCommand(click.Command):
    """A command that also accepts the global options, and `-o` unless it declares that itself."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        taken = {name for each in self.params for name in each.opts}
        if "-o" not in taken:
            form = click.Option(
                ["-o", "form"] if "--output" in taken else ["-o", "--output", "form"],
                type=click.Choice(output.FORMATS),
                default="table",
                help="The output format.",
                callback=remember_form,
                expose_value=False,
            )
            self.params.append(form)
        self.params += _global_options()

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        top = ctx.find_root().command
        if isinstance(top, Root):
            write_ending(formatter, top.usual_name(_name_after_nefia(ctx)))


def _name_after_nefia(context: click.Context) -> str:
    if context.parent is None:
        return ""
    return f"{_name_after_nefia(context.parent)} {context.command.name}".strip()


class LazyCommands(MutableMapping[str, click.Command]):
    """A group's commands, each of which is imported only when it is needed.

    `places` has the place of each command, as `module:attribute`.
    """

    def __init__(self, places: Mapping[str, str]) -> None:
        self._commands: dict[str, click.Command | str] = dict(places)

    def __getitem__(self, name: str) -> click.Command:
        found = self._commands[name]
        if not isinstance(found, str):
            return found
        module, _, attribute = found.partition(":")
        command: click.Command = getattr(import_module(module), attribute)
        assert command.name == name, found
        return command

    def __setitem__(self, name: str, command: click.Command) -> None:
        self._commands[name] = command

    def __delitem__(self, name: str) -> None:
        del self._commands[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._commands)

    def __len__(self) -> int:
        return len(self._commands)


class Group(click.Group):
    """A group that accepts the global options, as do its commands."""

    command_class = NefiaCommand

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params += _global_options()

    def headings(self, ctx: click.Context) -> Mapping[str, Iterable[str]]:
        """Return the names of the commands that `--help` lists under each heading."""
        return {"Commands": self.list_commands(ctx)}

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands with their whole summaries, which click would cut at the margin."""
        for heading, names in self.headings(ctx).items():
            rows = []
            for name in names:
                command = self.get_command(ctx, name)
                if command is not None and not command.hidden:
                    rows.append((name, command.get_short_help_str(limit=sys.maxsize)))
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)


class Root(Group):
    """The top-level group, which turns every error into a message and an exit code.

    `headings` arranges the commands in `--help`. `shortcuts` names commands of a group that also
    work without the group's name, each with its group.
    """

    group_class = Group

    def __init__(
        self,
        *args: Any,
        headings: Mapping[str, Iterable[str]],
        shortcuts: Mapping[str, str],
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._headings = headings
        self._shortcuts = shortcuts

    def headings(self, ctx: click.Context) -> Mapping[str, Iterable[str]]:
        return self._headings

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        write_ending(formatter, "")

    def usual_name(self, command: str) -> str:
        """Return a command's shortcut if it has one, and otherwise its name as it is given."""
        group, _, name = command.partition(" ")
        return name if self._shortcuts.get(name) == group else command

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self._shortcuts:
            group = self.get_command(ctx, self._shortcuts[cmd_name])
            assert isinstance(group, click.Group), cmd_name
            return group.get_command(ctx, cmd_name)
        return super().get_command(ctx, cmd_name)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        shortcuts = [
            CompletionItem(name, help=command.get_short_help_str())
            for name in self._shortcuts
            if name.startswith(incomplete) and (command := self.get_command(ctx, name))
        ]
        return shortcuts + super().shell_complete(ctx, incomplete)

    def main(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Run a command and exit. No error that an operator can cause prints a traceback."""
        kwargs["standalone_mode"] = False
        setup: Setup = kwargs.setdefault("obj", Setup())
        try:
            code = super().main(*args, **kwargs)
            sys.stdout.flush()
        except NefiaError as error:
            output.show_error(error, after_change=setup.has_changed)
            code = error.exit_code
        except click.exceptions.NoArgsIsHelpError as error:
            output.note(error.format_message())
            code = error.exit_code
        except click.ClickException as error:
            usage = _usage_error(error)
            output.show_error(usage, after_change=setup.has_changed)
            code = usage.exit_code
        except click.Abort, KeyboardInterrupt:
            code = EXIT_INTERRUPTED
        except BrokenPipeError:
            # The reader of stdout has gone. Keep Python from complaining about it at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            code = EXIT_FAILED
        except (MemoryError, OSError, RuntimeError) as error:
            if (lack := lack_of_resources(error)) is None:
                raise
            output.show_error(lack, after_change=setup.has_changed)
            code = lack.exit_code
        sys.exit(code if isinstance(code, int) else 0)


def commands_of(group: click.Group) -> dict[str, click.Command]:
    """Return a group's commands, sorted by name. This imports all of them."""
    context = click.Context(group)
    found = ((name, group.get_command(context, name)) for name in group.list_commands(context))
    return {name: command for name, command in found if command is not None}


def _usage_error(error: click.ClickException) -> InvalidArgument:
    context = error.ctx if isinstance(error, click.UsageError) else None
    hint = f"see `{context.command_path} --help`" if context else ""
    if isinstance(error, click.NoSuchOption) and error.option_name[1:].isdigit():
        hint = f"write -- before an argument that begins with a dash, or {hint}"
    return InvalidArgument(error.format_message(), hint=hint)
