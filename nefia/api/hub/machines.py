"""The cluster's machines, as the portal's administrators see and maintain them."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from nefia.api.backup_record import BackupRecord
from nefia.api.conditions import Condition
from nefia.api.history import HistoryEvent
from nefia.api.hub.portal import Reason, WithSecret
from nefia.api.members import Changed

MAX_FAILOVERS = 5


class Machine(Struct, kw_only=True):
    """One member of the cluster."""

    id: str
    """Its node id."""
    role: Literal["hub", "standby", "witness", "joining"]
    """`hub` for the leader, and `joining` for a member that does not vote yet."""
    version: str | None
    """Its version of nefia, if it is connected."""
    is_down: bool
    """It does not answer the leader."""
    is_drained: bool
    """It is in maintenance."""
    must_stay_on: bool
    """It is in maintenance, but the VPN would stop if it were switched off now."""
    obstacle: str | None
    """Why it could not take over now. Null if it could, and for the leader."""
    maintenance_refusal: Reason | None
    """Why the portal can neither begin nor end its maintenance now."""


class Machines(Struct, kw_only=True):
    """It holds nothing that a program has printed, and no operator's reasons."""

    machines: list[Machine]
    """Sorted by id."""
    allows_maintenance: bool
    """The portal has `maintenance: true`."""
    service_tolerance: int
    """How many machines may fail while the hub goes on."""
    is_up: bool = True
    """The tunnel runs on the leader."""
    are_clients_affected: bool = False
    """The verdict says so, if only because an operator has stopped a service."""
    summary: str
    """Who is affected, according to the verdict."""
    conditions: list[Condition]
    """Those of the verdict, the most urgent first. Ignored warnings are left out."""
    failovers: list[HistoryEvent]
    """The last five failovers and switchovers, newest first."""
    alert_channels: int
    """How many channels get the alerts."""
    do_alerts_fail: bool
    """A channel keeps failing or misses a recipient, or the channels cannot be loaded."""
    last_backup: BackupRecord | None = None
    """The newest backup on record, complete or not."""
    are_backups_watched: bool = False
    """An operator has set the age at which a missing backup alerts."""
    is_demo: bool = False
    """This is `nefia dev`, whose tunnel is stopped. The other fields take it as running."""


class PortalMachines(WithSecret[Machines]):
    """Show the machines and their faults. For administrators."""

    action = "portal_machines"
    reads_only = True


class OnMachine(WithSecret[Changed]):
    id: Annotated[str, Meta(min_length=1, max_length=255)]
    """The member's node id."""


class PortalDrain(OnMachine):
    """Begin a machine's maintenance. For administrators, if the portal has `maintenance: true`. It
    is refused while another member is drained, and if the hub could not go on without this one."""

    action = "portal_drain"


class PortalResume(OnMachine):
    """End a maintenance that `portal_drain` has begun."""

    action = "portal_resume"
