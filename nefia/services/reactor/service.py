"""The `reactor` service, which the supervisor starts and stops with leadership."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import structlog
import trio
from attrs import fields_dict
from trio.abc import Listener as StreamListener
from trio.abc import Stream

from nefia.api.remarks.reactor import SenderOverShare
from nefia.api.services import ServiceDetail
from nefia.base.clock import NodeClock
from nefia.base.errors import InvalidArgument, NefiaError, Overloaded, ServiceFailed, TooLarge
from nefia.base.mask import Mask
from nefia.base.streams import Network
from nefia.config import ServiceConfig
from nefia.config.parsing.reactor_files import Hosts
from nefia.config.schema.reactor import AlertConfig, ExecConfig, ReactorConfig
from nefia.config.schema.service_base import ServiceBase
from nefia.node.monitors.dead_actions import dead_actions
from nefia.node.node import Node
from nefia.services.interface import Tenure
from nefia.services.reactor.actions import AlertSender, Commands, Secrets, read_secrets
from nefia.services.reactor.auth import Authenticator, load_authenticator
from nefia.services.reactor.cluster_events import ClusterEvents
from nefia.services.reactor.events import (
    HostEvent,
    acknowledged,
    authorize,
    close_reason,
    id_of,
    parse_event,
    refused,
)
from nefia.services.reactor.listener import Listener
from nefia.services.reactor.outbox import Outbox
from nefia.services.reactor.rules import ActionRequest, Rules
from nefia.state.commands import PushBeaconEvent, PushClusterEvent, PushTasks
from nefia.state.records import Task, TasksOutcome, unless_refused

RESTART_KEYS = ("listen", *(key for key in fields_dict(ServiceBase) if key.startswith("check")))
"""The keys whose change needs a restart, because they are read only when the Reactor starts."""

_log = structlog.get_logger()


class Reactor:
    """The `Service`. Its tasks run in `nursery`. `network` must not add TLS of its own."""

    def __init__(
        self,
        config: ReactorConfig,
        *,
        node: Node,
        clock: NodeClock,
        network: Network,
        nursery: trio.Nursery,
    ) -> None:
        self.config = config
        self._node = node
        self._clock = clock
        self._network = network
        self._nursery = nursery
        self._running: ReactorRun | None = None
        self._counts = Counter[str]()

    async def start(self, tenure: Tenure) -> None:
        """Return once beacons can connect. Raises ServiceFailed."""
        self.fence()  # Clean up after an interrupted start.
        config = self.config
        try:
            authenticator = await load_authenticator(config)
            secrets = await read_secrets(config)
            sockets = await self._network.listen(config.listen) if config.listen else ()
        except (NefiaError, OSError) as error:
            why = error.message if isinstance(error, NefiaError) else error
            raise ServiceFailed(f"the Reactor {config.name} cannot start: {why}") from error
        if config.listen:
            _warn(config)
        running = ReactorRun(
            config,
            authenticator,
            secrets,
            tenure=tenure,
            node=self._node,
            clock=self._clock,
            counts=self._counts,
            sockets=sockets,
        )
        self._running = running
        await self._nursery.start(running.run)

    async def failed(self) -> ServiceFailed:
        if self._running is not None:
            running = self._running
            await running.ended.wait()
            if running.failure is not None:
                return running.failure
        while True:
            await trio.sleep_forever()

    async def stop(self, reason: str) -> None:
        if self._running is not None:
            await self._running.shut_down(self._close_reason(self._running.tenure))
            self._running = None

    def fence(self) -> None:
        if self._running is not None:
            self._running.fence()
            self._running = None

    def adopt(self, config: ServiceConfig) -> bool:
        if not isinstance(config, ReactorConfig):
            return False
        if any(getattr(config, key) != getattr(self.config, key) for key in RESTART_KEYS):
            return False
        self.config = config
        return True

    async def refresh(self) -> bool:
        await self.reload()
        return True

    async def reload(self) -> None:
        """Apply the rules, tokens, secrets and certificates of `config`.

        Connections stay open, unless their token is gone or has other hosts.

        Raises ServiceFailed, in which case nothing has changed.
        """
        running = self._running
        config = self.config
        if running is None:
            return
        try:
            authenticator = await load_authenticator(config)
            secrets = await read_secrets(config)
        except NefiaError as error:
            raise ServiceFailed(
                f"the Reactor {config.name} keeps its previous configuration: {error.message}"
            ) from error
        running.configure(config, authenticator, secrets)

    def status(self) -> ServiceDetail:
        """Return the connections, and the counts since the daemon started."""
        connections = self._running.listener.connections if self._running is not None else 0
        counts = self._counts
        detail = ServiceDetail(
            listen=self.config.listen or None,
            connections=connections,
            accepted=counts["accepted"],
            repeated=counts["repeated"],
            unmatched=counts["unmatched"],
            refused=counts["refused"],
            performed=counts["performed"],
            failed=counts["failed"],
        )
        applier = self._node.replica.applier
        if self._running is None or applier.failure is not None:
            return detail
        listener = self._running.listener
        warnings = (
            dead_actions(applier.machine),
            self._running.sender_over_share(),
            listener.authenticator.expiry_warning(listener.config),
        )
        return detail.with_remarks(*filter(None, warnings))

    def _close_reason(self, tenure: Tenure) -> str:
        """Return the close reason, which names the new leader if it is known."""
        view = self._node.view()
        is_another = view.leader_id not in (None, tenure.node_id)
        if not (is_another and view.leader_addr and self.config.listen):
            return close_reason(None, None)
        assert view.leader_id is not None
        return close_reason(view.leader_id, self.config.url_of(view.leader_id, view.leader_addr))


def _warn(config: ReactorConfig) -> None:
    """Warn if other machines can reach the listener without TLS."""
    if config.is_beyond_loopback and config.tls_cert_file is None:
        _log.warning(
            "reactor_without_tls",
            listen=config.listen,
            meaning="events and tokens can be read and changed in transit",
        )


class ReactorRun:
    """One run of the Reactor, from its start until it is stopped or fenced.

    `counts` carry over from one run to the next.
    """

    def __init__(
        self,
        config: ReactorConfig,
        authenticator: Authenticator,
        secrets: Mapping[AlertConfig, Secrets],
        *,
        tenure: Tenure,
        node: Node,
        clock: NodeClock,
        counts: Counter[str],
        sockets: Sequence[StreamListener[Stream]],
    ) -> None:
        self.tenure = tenure
        self.listener = Listener(config, authenticator, clock, self._answer, sockets)
        self.ended = trio.Event()
        self.failure: ServiceFailed | None = None
        """Set if the run has ended by itself."""
        self._name = config.name
        self._node = node
        self._counts = counts
        self._outbox = Outbox(node, clock, tenure.node_id, self._perform)
        self._cluster_events = ClusterEvents(node, clock, tenure, self._react)
        self._commands = Commands(clock)
        self._alerts = AlertSender(clock)
        self._everything = trio.CancelScope()
        self._performing = trio.CancelScope()
        self._fenced = False
        self._refused_sender = ""
        """The host whose event was last refused for lack of room."""
        self.configure(config, authenticator, secrets)

    def configure(
        self,
        config: ReactorConfig,
        authenticator: Authenticator,
        secrets: Mapping[AlertConfig, Secrets],
    ) -> None:
        """Switch to a configuration and the contents of its files in one step."""
        self.listener.configure(config, authenticator)
        self.rules = Rules(config.rules)
        self._env = dict(config.env)
        self._commands.mask = Mask(config.env)
        self._alerts.secrets = secrets
        self._outbox.add_targets(self.rules.targets)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        try:
            with self._everything:
                async with self._alerts, trio.open_nursery() as nursery:
                    nursery.start_soon(self._work)
                    nursery.start_soon(self.listener.run)
                    task_status.started()
        except* (OSError, trio.ClosedResourceError) as group:
            if not self._fenced:
                self.failure = ServiceFailed(
                    f"the Reactor {self._name} no longer accepts connections: {group.exceptions[0]}"
                )
        finally:
            self.ended.set()

    async def _work(self) -> None:
        with self._performing:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._outbox.run)
                nursery.start_soon(self._cluster_events.run)

    async def shut_down(self, reason: str) -> None:
        """Release the running actions, close all connections, and wait for the end."""
        self._performing.cancel()
        await self.listener.shut_down(reason)
        self._everything.cancel()
        await self.ended.wait()

    def fence(self) -> None:
        """End the run without waiting. Sockets are closed and commands killed on return."""
        self._fenced = True
        self.listener.fence()
        self._commands.fence()
        self._everything.cancel()

    # Events.

    def sender_over_share(self) -> SenderOverShare | None:
        """Warn while the host that was refused last has used up its share of the state."""
        budget = self._node.replica.applier.machine.budget
        host = self._refused_sender
        if not host or budget.has_share_left(host):
            return None
        return SenderOverShare(host, budget.bytes_of_sender(host), budget.bytes_of_senders)

    async def _react(self, event: HostEvent, text: bytes) -> None:
        """See `cluster_events.React`."""
        await self._push(PushClusterEvent(self.rules.tasks(event, text)))

    async def _answer(self, hosts: Hosts, message: str | bytes) -> str:
        """Answer a beacon's message. An event is acknowledged once all its tasks are committed.

        An event that matches no rule has no tasks, and is acknowledged at once.
        """
        try:
            event_id, push = self._push_for(hosts, message)
            self._counts[await self._push(push)] += 1
        except NefiaError as error:
            self._counts["refused"] += 1
            return refused(id_of(message), error)
        return acknowledged(event_id)

    def _push_for(self, hosts: Hosts, message: str | bytes) -> tuple[str, PushBeaconEvent]:
        """Return the event's id and the command that pushes its tasks.

        The parsed event is freed here. Otherwise the garbage collector would scan its many small
        objects while the commit is pending.
        """
        event, text = parse_event(message)
        authorize(event, hosts)
        return event.id, PushBeaconEvent(self.rules.tasks(event, text), event.host)

    async def _push(self, push: PushTasks) -> str:
        """Commit the tasks, and return the name of the count to increase."""
        if not push.tasks:
            return "unmatched"
        replica = self._node.replica
        # As nefia's own client, a cluster event does not queue behind those of the beacons.
        client = self if isinstance(push, PushBeaconEvent) else None
        try:
            outcome = unless_refused(await replica.change(push, client=client))
        except Overloaded:
            if isinstance(push, PushBeaconEvent):
                self._refused_sender = push.sender
            raise
        except (InvalidArgument, TooLarge) as error:
            raise type(error)(
                f"a rule turns the event into an invalid task: {error.message}"
            ) from None
        assert isinstance(outcome, TasksOutcome), outcome
        return "accepted" if any(outcome.changed) else "repeated"

    # Actions from the outbox.

    async def _perform(self, request: ActionRequest, task: Task) -> dict[str, Any]:
        """See `outbox.Perform`."""
        try:
            result = await self._run_action(request, task)
        except NefiaError:
            self._counts["failed"] += 1
            raise
        self._counts["performed"] += 1
        return result

    async def _run_action(self, request: ActionRequest, task: Task) -> dict[str, Any]:
        event, text = parse_event(str(bytes(request.event), "utf-8"))
        match self.rules.action(request):
            case ExecConfig() as action:
                environment = self._environment(request, task, event)
                return await self._commands.run(action, event, text, environment)
            case AlertConfig() as action:
                return await self._alerts.send(action, event, text, request.rule, task.key)
        raise InvalidArgument(f'the action "{request.do}" does not belong in the outbox')

    def _environment(self, request: ActionRequest, task: Task, event: HostEvent) -> dict[str, str]:
        return {
            **self._env,
            **self.tenure.environment("leader"),
            "NEFIA_RULE": request.rule,
            "NEFIA_EVENT_ID": event.id,
            "NEFIA_EVENT_TYPE": event.type,
            "NEFIA_EVENT_HOST": event.host,
            "NEFIA_EVENT_SEVERITY": event.severity,
            "NEFIA_ATTEMPT": str(task.attempt),
            "NEFIA_TOKEN": str(task.token),
        }
