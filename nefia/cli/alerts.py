"""`nefia alerts`: adds, lists, tests and removes the channels to which alerts are sent.

A *channel* is a named URL, such as a chat's webhook. A *heartbeat* channel gets no messages: the
leader calls its URL each minute, so that an outside monitor notices when the calls stop.

The URLs are secrets, so they are not in the Raft log. `add` and `remove` edit a file beside
nefia.yaml, and give it to the other servers in a configuration push.
"""

import os
import re
import sys
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from urllib.parse import urlsplit

import click
from msgspec import to_builtins
from msgspec.structs import replace

from nefia.alerts.message import ALERTS_QUEUE
from nefia.api.alerts import AlertsTest, AlertsTestUrl, ServerTested
from nefia.api.cluster import GetStatus
from nefia.api.queue import QueueList
from nefia.api.remarks.alerts import AlertRefused
from nefia.api.remarks.backups import BackupOverdue
from nefia.api.status import Status
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NefiaError,
    NotFound,
    Permission,
    ServiceFailed,
    TooLarge,
)
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.output import is_data, line, note, show, show_data, show_error, show_objects
from nefia.cli.turns import turn_in
lazy from nefia.base.secret_files import clean_lines
lazy from nefia.cli.config import config_to_push, push_of_file
lazy from nefia.config import Config
lazy from nefia.config.alert_channels import (
    MAX_CHANNELS,
    MAX_CLUSTER_CHARACTERS,
    MAX_FILE_BYTES,
    MAX_URL_CHARACTERS,
    MODE,
    NAME,
    Channel,
    Channels,
    read_channels,
)
lazy from nefia.config.service_files import channels_file, directory_of
lazy from nefia.tls.keystore import read_file, write_file

LATER = "nefia alerts add sets that up, by mail, chat or push message."
PROMPT = "The URL (it is not shown)"
MAIL_EXAMPLE = "mailtos://USER:PASSWORD@mail.example.com?from=vpn@example.com&to=you@example.com"
EXAMPLES = "docs/operate/alerts.md has a URL for each common service"
MANUAL = "docs/operate/alerts.md explains URLs, proxies and private CAs"
TEST_SECONDS = 90.0
"""The time limit for the daemon's answer. It exceeds the limit on each server's attempt."""
SHELL_SETTINGS = ("https_proxy", "http_proxy", "ssl_cert_file", "ssl_cert_dir")


@click.group(cls=Group)
def alerts() -> None:
    """Send alerts about failovers and warnings, by mail, chat or push message."""


@alerts.command()
@click.argument("url", required=False)
@click.option("--name", metavar="NAME", help="The channel's name. Default: that of its service.")
@click.option(
    "--heartbeat",
    is_flag=True,
    help="Send no messages, but call this HTTP URL each minute while the services run.",
)
@click.option(
    "--cluster",
    metavar="NAME",
    help="What all messages call this cluster. Default: the portal's name, or a virtual IP.",
)
@pass_setup
def add(
    setup: Setup, url: str | None, name: str | None, heartbeat: bool, cluster: str | None
) -> None:
    """Send a test message to URL, and from then on report failovers and warnings there.

    URL is one of Apprise, such as mailtos://USER:PASSWORD@SERVER?from=ADDRESS&to=ADDRESS. It is a
    secret: leave it out, and it is asked for or read from stdin. Each server's daemon sends a test,
    also if the channel exists already. It needs root, and the operator key if there are other
    members.
    """
    _config(setup)  # Nobody should type a secret before a refusal.
    add_channel(setup, _read_url() if url in (None, "-") else url, name, cluster, heartbeat)


def add_channel(
    setup: Setup,
    url: str,
    name: str | None = None,
    cluster: str | None = None,
    is_heartbeat: bool = False,
) -> None:
    """Test the URL here, give it to all servers, and have them test it. Raises NefiaError."""
    url = url.strip()
    _check(url, name, cluster, is_heartbeat=is_heartbeat)
    config = _config(setup)
    status = _status_for_change(setup)
    with turn_in(directory_of(config)):
        old = _channels(config)
        same = next((each for each in old.channels if each.url == url), None)
        others = [each for each in old.channels if each is not same]
        if any(each.name == name for each in others):
            hint = f"choose another --name, or run nefia alerts remove {name} first"
            raise Conflict(f"the channel {name} exists already", hint=hint)
        if len(others) >= MAX_CHANNELS:
            raise TooLarge(f"a cluster has at most {MAX_CHANNELS} channels", hint="remove one")
        cluster = cluster or old.cluster or _default_name(config, status)
        is_same_kind = same is not None and same.is_heartbeat == is_heartbeat
        if same and is_same_kind and name in (None, same.name) and cluster == old.cluster:
            if _can_push(config):  # An interrupted run may have left the channel only here.
                _require_nothing_to_push(setup, config)
            _test_existing(setup, same)
            return
        service = _test_url(setup, AlertsTestUrl(url, cluster, is_heartbeat))
        name = name or (same.name if same else _free_name(service, others))
        channel = Channel(name, service, url, is_heartbeat)
        results = [ServerTested(name, config.node_id, "sent")]
        _show_results(channel, results)
        channels = sorted([*others, channel], key=lambda each: each.name)
        _store(setup, config, status, replace(old, cluster=cluster, channels=tuple(channels)))
    if _can_push(config):
        results += _test_other_servers(setup, channel)
    effect = "is called each minute" if is_heartbeat else "hears of failovers and warnings"
    added = _shown(channel) | {"changed": True, "results": results}
    show(added, f"From now on, the channel {name} {effect}.")
    is_troubled = status.warnings or any(status.find(BackupOverdue))
    if is_troubled and not is_heartbeat:
        note("It is not told of what nefia cluster status shows already.")
    if _mails_only_its_sender(url):
        note("warning: the URL has no to=, so the mail goes to its own sender.")


def offer(setup: Setup, *, may_ask: bool) -> None:
    """Offer to add a channel, as the last step of `nefia setup`.

    The hub works by then, so an error here does not fail that command.
    """
    try:
        _offer(setup, may_ask=may_ask)
    except NefiaError as error:
        note(f"\nwarning: the alerts may not work: {error.message}")
    except click.Abort, KeyboardInterrupt:
        note(f"\n{LATER}")


def _offer(setup: Setup, *, may_ask: bool) -> None:
    if _channels(setup.load()).for_messages:
        return
    note("\nNobody is told yet when a machine fails.")
    if may_ask and not is_data() and click.confirm("Set up alerts now?", err=True):
        note(f"Give a URL such as {MAIL_EXAMPLE}, or a chat's webhook. Enter skips this.")
        while url := click.prompt(PROMPT, "", hide_input=True, show_default=False, err=True):
            try:
                add_channel(setup, url)
            except NefiaError as error:
                show_error(error)
                if error.changed:
                    return
            else:
                return
    note(LATER)


@alerts.command("list")
@pass_setup
def list_(setup: Setup) -> None:
    """List the channels, with the messages that wait for each. No URL is shown."""
    channels = _channels(_config(setup)).channels
    rows = [_shown(each) | _backlog(setup, each) for each in channels]
    if show_data({"channels": rows}):
        return
    if rows:
        show_objects(rows, ("name", "service", "waiting", "error"))
    else:
        note("Nobody is told when something fails. Run nefia alerts add.")


@alerts.command()
@click.argument("name", required=False)
@pass_setup
def test(setup: Setup, name: str | None) -> None:
    """Have each server send a test message to the channel NAME, or to all channels."""
    config = _config(setup)
    known = _channels(config)
    channels = [_named(known, name)] if name else known.channels
    if not channels:
        raise NotFound("there is no channel", hint="run nefia alerts add")
    results = []
    for channel in channels:
        tested = setup.call(AlertsTest(channel.name), timeout=TEST_SECONDS).results
        _show_results(channel, tested)
        results += tested
    show({"tested": [each.name for each in channels], "results": results})
    _require_no_failure(results)


@alerts.command()
@click.argument("name")
@pass_setup
def remove(setup: Setup, name: str) -> None:
    """Remove the channel NAME from all servers."""
    config = _config(setup)
    status = _status_for_change(setup)
    with turn_in(directory_of(config)):
        old = _channels(config)
        channel = _named(old, name)
        new = replace(old, channels=tuple(each for each in old.channels if each is not channel))
        _store(setup, config, status, new)
    show(_shown(channel) | {"changed": True}, f"Removed the channel {name}.")
    note("Backups and earlier pushes still hold its URL. If it has leaked, revoke it.")
    if not new.for_messages:
        note("Now nobody is told when something fails.")


def _read_url() -> str:
    if sys.stdin.isatty():
        return str(click.prompt(PROMPT, hide_input=True, err=True))
    lines = [*filter(None, clean_lines(sys.stdin.buffer.read(MAX_FILE_BYTES)))]
    if len(lines) != 1:
        hint = "give one URL" if lines else "give one URL; with docker exec, add -it to be asked"
        raise InvalidArgument(f"stdin has {len(lines)} lines", hint=hint)
    return lines[0]


def _check(url: str, name: str | None, cluster: str | None, *, is_heartbeat: bool) -> None:
    """Raise InvalidArgument, which never quotes the URL."""
    if len(url) > MAX_URL_CHARACTERS:
        raise InvalidArgument(f"the URL is longer than {MAX_URL_CHARACTERS} characters")
    if is_heartbeat and not _is_plain_http(url):
        raise InvalidArgument(
            "a heartbeat needs an http:// or https:// URL in ASCII, without spaces or a user",
            hint="copy the ping or push URL from your monitor",
        )
    if not (url.isprintable() and re.match(r"[A-Za-z0-9]+://\S", url)):
        raise InvalidArgument("that is no URL of the form SERVICE://...", hint=EXAMPLES)
    if name is not None and not NAME.match(name):
        raise InvalidArgument(
            "--name takes 1 to 63 letters, digits, dots, hyphens and underscores that begin with "
            "a letter or digit"
        )
    if cluster and not (cluster.isprintable() and len(cluster) <= MAX_CLUSTER_CHARACTERS):
        raise InvalidArgument(f"--cluster takes {MAX_CLUSTER_CHARACTERS} printable characters")


def _is_plain_http(url: str) -> bool:
    try:
        return bool(re.fullmatch(r"https?://[!-~]+", url)) and urlsplit(url).username is None
    except ValueError:
        return False


def _config(setup: Setup) -> Config:
    if os.geteuid() != 0:
        raise Permission(
            "only root may manage alerts, since their URLs are secrets",
            hint="run the command with sudo",
        )
    config = setup.load()
    if not config.cluster.may_lead:
        raise Conflict(
            "this node is a witness, which gets no secrets and sends no alerts",
            hint="run the command on a server",
        )
    return config


def _status_for_change(setup: Setup) -> Status:
    status = setup.call(GetStatus())
    if status.state in ("Uninitialized", "Removed"):
        raise Conflict("this node belongs to no cluster", hint="run the command on a member")
    return status


def _channels(config: Config) -> Channels:
    return read_channels(channels_file(config)) or Channels()


def _named(known: Channels, name: str) -> Channel:
    if (channel := known.named(name)) is None:
        # The argument is not quoted, since it may be a URL.
        names = ", ".join(each.name for each in known.channels) or "none"
        raise NotFound(f"no channel has that name; the channels are: {names}")
    return channel


def _default_name(config: Config, status: Status) -> str:
    names = [each.public_name for each in config.services]
    names += [ip for each in config.services for ip in each.ips]
    by_id = f"cluster {(status.cluster_id or '')[:8]}"
    return next(filter(None, names), by_id)[:MAX_CLUSTER_CHARACTERS]


def _free_name(service: str, others: list[Channel]) -> str:
    base = re.sub(r"[^a-z0-9]", "", service.lower())[:40] or "channel"
    names = (base if number == 1 else f"{base}-{number}" for number in count(1))
    return next(name for name in names if all(each.name != name for each in others))


def _mails_only_its_sender(url: str) -> bool:
    """Return True for a mail URL without a recipient, as after a shell has cut it at its &."""
    return bool(re.match("mailtos?://", url)) and not re.search(r"[?&]to=|\w/[^?]", url)


def _test_url(setup: Setup, request: AlertsTestUrl) -> str:
    """Return the name of the URL's service. Raises NefiaError."""
    try:
        return setup.call(request, timeout=TEST_SECONDS).service
    except ServiceFailed as error:
        hint = f"correct that, and try again; {MANUAL}{_about_the_shell()}"
        raise ServiceFailed(f"the test has failed: {error.message}", hint=hint) from None


def _test_existing(setup: Setup, channel: Channel) -> None:
    """Test a channel that is added a second time, since its first test may have failed."""
    results = setup.call(AlertsTest(channel.name), timeout=TEST_SECONDS).results
    _show_results(channel, results)
    _require_no_failure(results)
    unchanged = _shown(channel) | {"changed": False, "results": results}
    show(unchanged, f"The channel {channel.name} exists already.")


def _test_other_servers(setup: Setup, channel: Channel) -> list[ServerTested]:
    """Have the other servers test a new channel. Raises NefiaError if a test fails.

    The channel stays even then, since it still gets the alerts of the remaining servers.
    """
    try:
        results = setup.call(
            AlertsTest(channel.name, only_others=True), timeout=TEST_SECONDS
        ).results
        _show_results(channel, results)
        _require_no_failure(results)
    except NefiaError as error:
        error.message = f"the channel {channel.name} was added, but {error.message}"
        error.changed = True
        raise
    return results


def _show_results(channel: Channel, results: list[ServerTested]) -> None:
    done = "has called the URL" if channel.is_heartbeat else "has sent a test message"
    for each in results:
        if each.result == "sent":
            line(f"{channel.name}: {each.node_id} {done}.", flush=True)
        elif each.result == "untested":
            note(f"warning: {channel.name}: {each.node_id} is untested: {each.reason}.")


def _require_no_failure(results: list[ServerTested]) -> None:
    servers: dict[tuple[str, str], list[str]] = {}
    for each in results:
        if each.result == "failed":
            servers.setdefault((each.channel, each.reason), []).append(each.node_id)
    failures = [f"on {', '.join(ids)} for {name}: {why}" for (name, why), ids in servers.items()]
    if failures:
        raise ServiceFailed(
            f"the test has failed {'; '.join(failures)}",
            hint=f"correct that, and run nefia alerts test; {MANUAL}{_about_the_shell()}",
            results=to_builtins(results),
        )


def _about_the_shell() -> str:
    """Return a hint if this shell has proxy or CA variables, and otherwise "".

    With those variables, curl may reach a URL that the daemons cannot reach.
    """
    names = sorted(name for name in os.environ if name.lower() in SHELL_SETTINGS)
    if not names:
        return ""
    return f". The daemons send the alerts, and do not inherit this shell's {', '.join(names)}"


def _shown(channel: Channel) -> dict[str, object]:
    return {"name": channel.name, "service": channel.service, "heartbeat": channel.is_heartbeat}


def _backlog(setup: Setup, channel: Channel) -> dict[str, object]:
    """Return the number of undelivered messages and an error, as this node knows them.

    Both are None if the daemon does not answer.
    """
    try:
        tasks = [
            task
            for state in ("leased", "pending")
            for task in setup.call(
                QueueList(ALERTS_QUEUE, state, channel.name), consistency="local"
            ).tasks
        ]
        refusals = setup.call(GetStatus()).find(AlertRefused)
    except NefiaError:
        return {"waiting": None, "error": None}
    errors = [each.error for each in tasks if each.error]
    errors += [each.what for each in refusals if each.target == channel.name]
    return {"waiting": len(tasks), "error": errors[0] if errors else ""}


def _can_push(config: Config) -> bool:
    return config.cluster.enabled and config.cluster.tls_enabled


def _store(setup: Setup, config: Config, status: Status, channels: Channels) -> None:
    """Write the file, and push it. If the push is refused, the file is as before."""
    path = channels_file(config)
    can_push = _can_push(config)
    if can_push:
        _require_nothing_to_push(setup, config)
    with ExitStack() as undo:
        if path.exists():
            undo.callback(write_file, path, read_file(path), MODE)
        else:
            undo.callback(path.unlink, missing_ok=True)
        write_file(path, channels.encode(), MODE)
        if can_push:
            _push(setup, path, undo)
        elif len([*status.evidence.voters, *status.evidence.learners]) > 1:
            note(
                f"warning: without TLS there is no push. Copy {path} to the other servers, which "
                "are untested until you run nefia alerts test."
            )
        undo.pop_all()


def _require_nothing_to_push(setup: Setup, config: Config) -> None:
    """The push must change nothing but what this command does to the channels."""
    push = push_of_file(setup, config_to_push(setup), channels_file(config))
    with push.staged():
        checked = push.check_quietly().result
    if any(checked.changes.values()):
        raise Conflict(
            f"the files of {config.node_id} differ from those in force, and would be pushed too",
            hint="see nefia config push --dry-run, and push or undo those changes first",
        )


def _push(setup: Setup, path: Path, undo: ExitStack) -> None:
    """Push the new channels.

    After Ctrl-C or a lost answer, the daemon may still complete the push. `undo` is emptied then,
    so that the new file stays.
    """
    push = push_of_file(setup, config_to_push(setup), path)
    with push.staged():
        checked = push.check_quietly().result
        if checked.unchanged:
            return
        try:
            push.install(checked.version, "")
        except (NefiaError, KeyboardInterrupt) as error:
            if not isinstance(error, NefiaError) or error.changed:
                undo.pop_all()
            raise
