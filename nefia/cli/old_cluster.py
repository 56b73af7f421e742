"""Guards the losses of `api.losses` in a cluster that is still being upgraded.

Below feature level 12 the leader may run 0.10.0, which knows no `accept` and refuses no loss. So
the command line and MCP read what the leader would look at, and pass it to the leader's own rule.
"""

from contextlib import suppress
from typing import Any, Protocol, Unpack

from msgspec.structs import replace

from nefia.api.action import Request
from nefia.api.certificates import CertificateSurvey
from nefia.api.cluster import GetStatus, RemovePeer
from nefia.api.hub import access, losses
from nefia.api.hub.dns import DnsOff, DnsShow
from nefia.api.hub.lost_machine import TunnelPrepareKey
from nefia.api.hub.people import PersonDelete, PersonShow
from nefia.api.losses import Loss, require_accepted
from nefia.api.status import Status
from nefia.base.errors import NefiaError, NotFound
from nefia.base.feature_levels import TRIALS_LEVEL
from nefia.client.admin_client import CallOptions, new_request_id
from nefia.tls.key_holders import KeyHolders


class Daemon(Protocol):
    def call[T](self, request: Request[T], **options: Unpack[CallOptions]) -> T: ...


def status_if_old(daemon: Daemon) -> Status | None:
    """Return None at feature level 12, or after an error that the next request will meet too."""
    try:
        status = daemon.call(GetStatus())
    except NefiaError:
        return None
    return status if status.cluster_id and status.feature_level < TRIALS_LEVEL else None


def judged(daemon: Daemon, request: Any) -> Any:
    """Return a request that has `accept`, in a form that the leader knows. Raises NefiaError."""
    plain = replace(request, accept=())
    if getattr(request, "dry_run", False):
        return plain
    status = status_if_old(daemon)
    if status is None:
        return request
    with suppress(NotFound):  # Nothing is lost of what is not there.
        require_accepted(_losses_of(daemon, plain, status), request.accept)
    return plain


def _losses_of(daemon: Daemon, request: Any, status: Status) -> list[Loss]:
    def tried() -> Any:
        return daemon.call(replace(request, dry_run=True), request_id=new_request_id())

    match request:
        case RemovePeer() if status.certificate_expires_at:
            return _of_removal(daemon, request)
        case _ if isinstance(request, access.SwitchingChange):
            before = daemon.call(access.AccessShow(service=request.service))
            return losses.of_policy(before, tried().access)
        case DnsOff():
            return losses.of_dns_off(daemon.call(DnsShow(request.service)))
        case TunnelPrepareKey():
            return losses.of_new_key(tried())
        case PersonDelete():
            return losses.of_deletion(daemon.call(PersonShow(request.who)))
    # A restore needs feature level 12, and `person move` has shown who becomes one person.
    return []


def _of_removal(daemon: Daemon, request: RemovePeer) -> list[Loss]:
    members = daemon.call(CertificateSurvey()).members
    holders = KeyHolders(
        members=frozenset(each.id for each in members if each.report and each.report.signs_for),
        silent=frozenset(each.id for each in members if not each.report),
    )
    return holders.avoidable_losses(request, [each.id for each in members])
