"""Performs the actions `exec` (a command) and `alert` (a webhook or a line in the log).

Each is performed at least once. A failure raises `ActionFailed`, whose message is stored with the
task.
"""

import hmac
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from typing import Any, Self

import msgspec
import structlog
import trio
from attrs import field, frozen
from outcome import Outcome
lazy from httpx2 import AsyncClient

from nefia import __version__
from nefia.base.accounts import Account
from nefia.base.clock import NodeClock
from nefia.base.command_runner import CommandRunner
from nefia.base.errors import NefiaError
from nefia.base.mask import Mask
from nefia.base.program_output import cause_of_failure
from nefia.base.text import format_duration
from nefia.config.parsing.reactor_files import read_headers, read_secret
from nefia.config.schema.reactor import (
    KEY_HEADER,
    SIGNATURE_HEADER,
    TIMESTAMP_HEADER,
    AlertConfig,
    ExecConfig,
    ReactorConfig,
)
from nefia.guard import sandbox
from nefia.guard.commands import describe_exit, environment_for, find_account
from nefia.guard.kinds.systemd import own_unit
from nefia.services.reactor.events import HostEvent
from nefia.services.reactor.rules import rendered_argument, rendered_values
from nefia.tls.https import client_context

OUTPUT_SECONDS = 0.5
"""How long to keep reading after a command has exited, if a child still holds its output open."""
REAP_SECONDS = 1.0
"""How long to wait after SIGKILL. A process that the kernel cannot kill is left behind."""
MAX_LOOKUPS = 4
"""The most threads that may wait for a user directory."""
WRITABLE = ("/run", "/tmp", "/var/tmp", "/dev", "/proc", "/sys")
"""The sandbox of nefia.service leaves these writable, besides the daemon's own directories."""

_LEVELS = {"debug": "debug", "info": "info", "warning": "warning"}
_encode = msgspec.json.Encoder().encode
_log = structlog.get_logger()


class ActionFailed(NefiaError):
    """A command or a webhook has failed. The action is retried."""

    code = "action_failed"


class Commands:
    """Runs the commands of actions. A failed one loses all its processes before it is retried."""

    def __init__(self, clock: NodeClock) -> None:
        self.mask = Mask(())
        """Applies to all output, since that is replicated. Replace it together with `env`."""
        self._clock = clock
        self._lookups = trio.CapacityLimiter(MAX_LOOKUPS)
        self._running: set[CommandRunner] = set()
        self._fenced = False
        self._unit = own_unit()

    def fence(self) -> None:
        """Kill all running commands, and each one that is still starting as soon as it runs."""
        self._fenced = True
        for runner in self._running:
            runner.kill()

    async def run(
        self, action: ExecConfig, event: HostEvent, text: bytes, environment: Mapping[str, str]
    ) -> dict[str, Any]:
        """Run the command with the event's JSON as its input, and return {"output": ...}.

        Raises ActionFailed unless it exits with 0, and InvalidArgument if the event lacks a value
        for an argument.
        """
        argv = [rendered_argument(each, event) for each in action.run]
        mask = self.mask
        account = await self._account(action)
        environment = {**environment_for(account), **environment}
        runner = CommandRunner(argv, environment, account, text + b"\n", awaits_group=True)
        self._running.add(runner)
        if self._fenced:
            runner.kill()
        try:
            with self._until(action.timeout) as running:
                code = await self._run_in_thread(runner)
        except (OSError, ValueError) as error:
            as_user = f" as {account.name}" if account else ""
            raise ActionFailed(f"{argv[0]} cannot be run{as_user}: {error}") from error
        finally:
            self._running.discard(runner)
        output = mask.output(runner.output)
        if running.cancelled_caught:
            lasted = format_duration(action.timeout)
            cause = cause_of_failure(output)
            raise ActionFailed(f"{argv[0]} was killed after its timeout, {lasted}: {cause}")
        if code != 0:
            cause = describe_exit(code, output.encode())
            hint = sandbox.hint(output, self._unit, is_closed=_is_closed)
            raise ActionFailed(f"{argv[0]} failed: {cause}{hint}")
        return {"output": output}

    async def _account(self, action: ExecConfig) -> Account | None:
        """Look up the action's user and group, if it names one. Raises ActionFailed."""
        if action.user is None and action.group is None:
            return None
        find = partial(find_account, action.user, action.group)
        try:
            with self._until(action.timeout):
                return await trio.to_thread.run_sync(
                    find, abandon_on_cancel=True, limiter=self._lookups
                )
        except KeyError as error:
            raise ActionFailed(f"there is no such account: {error}") from None
        lasted = format_duration(action.timeout)
        raise ActionFailed(f"the user directory has not answered within the timeout, {lasted}")

    async def _run_in_thread(self, runner: CommandRunner) -> int:
        """Return the exit code. If cancelled, kill the command and wait a while for its end."""
        results: list[Outcome[int]] = []
        ended = trio.Event()
        token = trio.lowlevel.current_trio_token()

        def deliver(result: Outcome[int]) -> None:
            results.append(result)
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(ended.set)

        # Unlike `to_thread.run_sync`, this takes no thread from the limit that the daemon shares.
        run = partial(runner.run, OUTPUT_SECONDS, is_repeated=lambda code: code != 0)
        trio.lowlevel.start_thread_soon(run, deliver)
        try:
            await ended.wait()
        finally:
            runner.kill()
            with self._until(REAP_SECONDS) as reaping:
                reaping.shield = True
                await ended.wait()
        return results[0].unwrap()

    def _until(self, seconds: float) -> trio.CancelScope:
        return self._clock.deadline_scope(self._clock.now() + seconds)


@frozen
class Secrets:
    """The contents of an alert's secret files. They are sent to its webhook and nowhere else."""

    signing_key: bytes = field(default=b"", repr=False)
    headers: Mapping[str, str] = field(factory=dict, repr=False)

    @classmethod
    def read(cls, alert: AlertConfig) -> Secrets:
        return cls(
            read_secret(alert.secret_file) if alert.secret_file else b"",
            read_headers(alert.headers_file) if alert.headers_file else {},
        )

    def signature(self, content: bytes) -> dict[str, str]:
        """Return headers with the HMAC-SHA256 of "<time>.<body>", if there is a signing key."""
        if not self.signing_key:
            return {}
        now = str(int(time.time()))
        digest = hmac.digest(self.signing_key, f"{now}.".encode() + content, "sha256")
        return {TIMESTAMP_HEADER: now, SIGNATURE_HEADER: f"sha256={digest.hex()}"}


async def read_secrets(config: ReactorConfig) -> dict[AlertConfig, Secrets]:
    """Read the files of all alerts. Raises InvalidConfiguration, which names the file."""
    alerts = (each for rule in config.rules for each in rule.do if isinstance(each, AlertConfig))
    return {
        alert: await trio.to_thread.run_sync(Secrets.read, alert, abandon_on_cancel=True)
        for alert in alerts
        if alert.secret_file or alert.headers_file
    }


class AlertSender:
    """Sends alerts to webhooks or to the log. Replace `secrets` together with the rules."""

    def __init__(self, clock: NodeClock) -> None:
        self.secrets: Mapping[AlertConfig, Secrets] = {}
        self._clock = clock
        self._client: AsyncClient | None = None
        self._making_client = trio.Lock()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._client is not None:
            client = self._client
            self._client = None
            with trio.CancelScope() as closing:
                closing.cancel()  # Close the connections without waiting for each server.
                await client.aclose()

    async def send(
        self, action: AlertConfig, event: HostEvent, text: bytes, rule: str, key: str
    ) -> dict[str, Any]:
        """Send an alert, and return {"status": ...} or {"logged": true}. Raises ActionFailed.

        `key` is the idempotency key: unique to this alert, and the same at each attempt.
        """
        if action.payload:
            content = _encode(rendered_values(action.payload, event))
        else:
            content = _encode({"rule": rule, "event": msgspec.Raw(text)})
        if action.webhook:
            return {"status": await self._post(action, content, key)}
        decoded = msgspec.json.decode(content)
        level = _LEVELS.get(event.severity, "error")
        getattr(_log, level)("alert", rule=rule, host=event.host, type=event.type, content=decoded)
        return {"logged": True}

    async def _post(self, action: AlertConfig, content: bytes, key: str) -> int:
        # Read them before any await, when a reload could replace them.
        secrets = self.secrets.get(action, Secrets())
        async with self._making_client:
            if self._client is None:
                # Creating the client takes a quarter of a second, which would keep the event loop
                # from renewing the lease. A tenure that ends cannot wait for it either.
                self._client = await trio.to_thread.run_sync(_new_client, abandon_on_cancel=True)
        from httpx2 import Headers, HTTPError, InvalidURL

        headers = Headers(
            {"Content-Type": "application/json", "User-Agent": f"nefia/{__version__}"}
        )
        for more in (
            action.headers,
            secrets.headers,
            secrets.signature(content),
            {KEY_HEADER: key},
        ):
            headers.update(more)
        status = 0
        with self._clock.deadline_scope(self._clock.now() + action.timeout) as asking:
            try:
                request = self._client.stream(
                    "POST", action.webhook, content=content, headers=headers
                )
                async with request as response:
                    status = response.status_code
            except (HTTPError, InvalidURL, OSError, ValueError) as error:
                raise ActionFailed(
                    f"the webhook cannot be reached: {_describe_safely(error)}"
                ) from error
        if asking.cancelled_caught and not status:
            lasted = format_duration(action.timeout)
            raise ActionFailed(f"the webhook has not answered within its timeout, {lasted}")
        if not 200 <= status < 300:
            raise ActionFailed(f"the webhook answered with the status {status}")
        return status


def _describe_safely(error: Exception) -> str:
    """Describe an error for the replicated state. Most errors may quote the URL or the headers."""
    from httpx2 import ConnectError

    return repr(error) if isinstance(error, ConnectError | OSError) else type(error).__name__


def _new_client() -> AsyncClient:
    """Create the HTTP client. Raises ActionFailed.

    It has no timeout, since the action's timeout bounds the whole request. It has no limit on
    connections, since the outbox limits them for each target, and a shared limit would let hanging
    webhooks block all others. It keeps no cookies: one that cannot be sent back would stop all
    alerts to its host.
    """
    from http.cookiejar import CookieJar, DefaultCookiePolicy

    from httpx2 import AsyncClient, InvalidURL, Limits

    try:
        return AsyncClient(
            verify=client_context(None),
            timeout=None,
            follow_redirects=False,
            limits=Limits(max_connections=None),
            cookies=CookieJar(DefaultCookiePolicy(allowed_domains=())),
        )
    # A SOCKS proxy needs a package that may be missing.
    except (ImportError, InvalidURL, OSError, ValueError) as error:
        raise ActionFailed(
            "the proxy of the daemon's environment (*_PROXY) or the machine's CAs "
            f"cannot be used: {_describe_safely(error)}"
        ) from error


def _is_closed(path: str) -> bool:
    return not any(map(PurePath(path).is_relative_to, WRITABLE))
