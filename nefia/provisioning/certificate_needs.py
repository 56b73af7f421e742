"""Says what a node's certificate needs next, and what the operator is told. It is pure.

Take a certificate of nefia's own CA that lasts a year:

| when                                           | it needs         |
|------------------------------------------------|------------------|
| in its first half year                         | `NOTHING`        |
| in its second                                  | `RENEWAL`        |
| after that, since the machine was off          | `LATE_RENEWAL`   |
| if it is due or expired just after a start     | `PATIENCE`       |
| whenever the operator has signed a new CA      | `ROTATION`       |

Any other certificate always needs the `OPERATOR`. The need is never stored: it follows from the
files and the date, so it is right after any crash. `certificates` does what is needed.
"""

from datetime import datetime
from enum import Enum, auto

from attrs import frozen

from nefia.api.remarks import daemon as remarks
from nefia.api.remarks.remark import StatusWarning
from nefia.base.text import parse_address
from nefia.raft.configuration import Member
from nefia.tls import own_ca
from nefia.tls.ca_rotation import Step
from nefia.tls.certificates import NODE_LIFETIME, Description
from nefia.tls.credentials import Credentials
from nefia.tls.keystore import TlsFiles


class Need(Enum):
    ROTATION = auto()
    """A CA rotation is about to replace it, so it is not renewed meanwhile."""
    OPERATOR = auto()
    """Another CA has issued it, or `tls_auto_renew` is false. nefia leaves it alone."""
    NOTHING = auto()
    """It is valid, and not due."""
    PATIENCE = auto()
    """It seems to need a successor, but the date has just jumped, or it is not in use yet."""
    RENEWAL = auto()
    """It is due. The holder of the CA key is asked over an ordinary connection."""
    LATE_RENEWAL = auto()
    """It is not valid now, or only provisional. It is replaced by an earlier certificate that is
    valid, or through `late_renewal`."""


@frozen(kw_only=True)
class Situation:
    """What this node knows about its certificate."""

    credentials: Credentials
    now: datetime
    """The date, as the voters agree on it."""
    is_date_steady: bool
    """False for a while after a jump of the date, and after the daemon's start."""
    is_in_use: bool
    """False while the connections, and so the node's reports, still have its predecessor."""
    is_from_own_ca: bool
    may_renew: bool
    """The value of `tls_auto_renew`."""
    step: Step | None
    """This node's next step of a CA rotation."""

    @property
    def own(self) -> Description:
        return self.credentials.path[0]

    @property
    def ca(self) -> Description:
        return self.credentials.path[-1]


def need_of(it: Situation) -> Need:
    """The first case that applies decides."""
    # Once the node has its new certificate, the rotation does not hold up a renewal.
    if it.step in (Step.TRUST, Step.SWITCH):
        return Need.ROTATION
    if not (it.is_from_own_ca and it.may_renew):
        return Need.OPERATOR
    is_due = own_ca.is_due(it.credentials, it.now)
    if it.own.is_provisional or not it.own.is_valid_at(it.now):
        return Need.LATE_RENEWAL if it.is_date_steady else Need.PATIENCE
    if not is_due:
        return Need.NOTHING
    return Need.RENEWAL if it.is_date_steady and it.is_in_use else Need.PATIENCE


def warning_of(
    it: Situation, failure: StatusWarning | None, member: Member | None, files: TlsFiles
) -> StatusWarning | None:
    """Return the `failure` of the last attempt, or how to replace a certificate that stays expired.

    `member` is this node, unless it was removed. A node that the members refuse is not told to get
    itself a certificate.
    """
    has_expired = it.now >= it.credentials.expires_at
    if not has_expired or member is None or isinstance(failure, remarks.RenewalRefused):
        return failure
    need = need_of(it)
    has_ca_ended = it.ca.not_after <= it.now
    reason = "its CA has expired" if has_ca_ended else _why_it_stays_expired(it, need, failure)
    if not reason:
        return failure
    # A certificate that ends with its CA was cut short.
    lifetime = NODE_LIFETIME if has_ca_ended else own_ca.lifetime_of(it.own)
    return remarks.RenewByHand(
        reason=reason,
        node=member.id,
        host=parse_address(member.address)[0],
        is_witness=it.own.is_witness,
        lifetime_s=int(lifetime.total_seconds()),
        cert_file=str(files.cert),
        key_file=str(files.key),
        ca_file=str(files.ca),
        is_own_ca=it.is_from_own_ca,
        needs_new_ca=has_ca_ended or need is Need.ROTATION,
    )


def _why_it_stays_expired(it: Situation, need: Need, failure: StatusWarning | None) -> str:
    """Return "" if nefia may yet replace it."""
    match need:
        case Need.ROTATION:
            return "a CA rotation is unfinished"
        case Need.OPERATOR if it.is_from_own_ca:
            return "tls_auto_renew is false"
        case Need.OPERATOR:
            return "nefia has not issued it"
        case _:
            return failure.reason if isinstance(failure, remarks.RenewalFailed) else ""
