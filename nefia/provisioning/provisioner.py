"""Wires together what a daemon with mTLS adds: renewals, invitations and configuration pushes."""

from collections.abc import Callable, Iterator

import trio

from nefia.api.remarks import Remark
from nefia.api.remarks.daemon import PushNotInstalled
from nefia.api.status import Status
from nefia.config import Config
from nefia.config.push.store import Version
from nefia.config.service_files import directory_of
from nefia.node.node import Node
from nefia.provisioning.certificates import CertificateManager
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.invitations import Inviter
from nefia.provisioning.push.receiver import Receiver, Reload, Reread
from nefia.provisioning.push.sender import Sender
from nefia.provisioning.push.trials import TrialKeeper
from nefia.provisioning.reloader import CredentialsReloader
from nefia.provisioning.statements import Statements


class Provisioner:
    """Owns those parts, which outlive restarts of the node.

    `node` returns the running node, and raises NefiaError while there is none. `config` returns
    the running configuration. Without `reload` the node takes no part in pushes.
    """

    def __init__(
        self,
        outside: Surroundings,
        config: Callable[[], Config],
        node: Callable[[], Node],
        credentials: CredentialsReloader,
        reload: Reload | None,
        reread: Reread,
    ) -> None:
        self.statements = Statements(outside, directory_of(config()), node)
        parts = outside, config, node, self.statements
        self.receiver = Receiver(*parts, reload, reread) if reload else None
        self.inviter = Inviter(
            outside,
            lambda: (config(), self.receiver.in_force if self.receiver else Version()),
            node,
            lambda: self.certificates.replaced_cas(),
        )
        self.certificates: CertificateManager = CertificateManager(
            outside,
            credentials,
            self.statements,
            node,
            self.inviter.pending,
            renews=config().cluster.tls_auto_renew,
        )
        self.sender: Sender | None = None
        self.trials: TrialKeeper | None = None
        if self.receiver:
            self.sender = Sender(*parts, self.receiver)
            self.trials = TrialKeeper(outside, config, self.receiver, self.sender)

    def start(self, nursery: trio.Nursery) -> None:
        """Start the tasks that last as long as the daemon."""
        for part in (self.certificates, self.inviter):
            nursery.start_soon(part.run)

    def start_beside_node(self, node: Node, nursery: trio.Nursery) -> None:
        """Start the tasks that end with the node, in its nursery. The node must not lead yet."""
        if self.trials is not None:
            self.trials.attach(node)
        for part in (self.statements, self.receiver, self.sender):
            if part is not None:
                nursery.start_soon(part.run)

    async def note_reload(self) -> None:
        if self.receiver is not None:
            await self.receiver.note_reload()

    def hold(self) -> str:
        """Return why this node may start no service, or ""."""
        return self.receiver.why_behind() if self.receiver else ""

    def is_installing(self) -> bool:
        """Return whether this node has the pushed files, and its first attempt is under way."""
        return bool(self.receiver and self.receiver.is_installing and not self.receiver.problem)

    def is_catching_up(self) -> bool:
        """Return whether this node can be expected to get a version that it lacks by itself."""
        return self.receiver is not None and self.receiver.is_catching_up()

    def annotate(self, status: Status) -> None:
        status.ca_key_on = self.certificates.holder
        status.config_version = self.receiver.versions() if self.receiver else None

    def remarks(self) -> Iterator[Remark]:
        yield from self.certificates.warnings()
        yield from self.statements.warnings()
        yield from self.receiver.notices if self.receiver else ()
        if self.receiver and self.receiver.problem and (versions := self.receiver.versions()):
            yield PushNotInstalled(versions.cluster, self.receiver.problem)
