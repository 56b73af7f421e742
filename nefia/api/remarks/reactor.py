"""Faults and warnings about the Reactor."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault, StatusWarning
from nefia.base.text import format_size


class ActionsDead(StatusWarning, tag="reactor_actions_dead"):
    """Alerts or commands of the Reactor have failed in all their attempts."""

    step = (
        "repair the cause, and run `nefia queue retry --queue _reactor --state dead`. `nefia queue "
        "list --queue _reactor --state dead` shows all errors. If those tasks are no longer "
        "needed, delete them with `nefia queue remove --queue _reactor --state dead`"
    )
    scope = "cluster"
    count: int
    target: Public[str]
    """The action of the oldest, as `RULE:NUMBER`."""
    error: str
    """Why its last attempt has failed."""

    def fact(self) -> str:
        what = "1 alert or command" if self.count == 1 else f"{self.count} alerts or commands"
        rule = self.target.rpartition(":")[0] or self.target
        return (
            f"the Reactor has given up on {what}; the oldest is of the rule {rule}, and has "
            f"failed: {self.error}"
        )


class ReactorCertificateExpires(StatusWarning, tag="reactor_certificate_expires"):
    """The certificate that the Reactor serves to beacons expires soon, or has expired."""

    headline = "the Reactor's certificate must be renewed"
    step = "renew {file}, and then run `nefia config push`"
    scope = "cluster"
    service: Public[str]
    file: Public[str]
    expires_at: Public[str]

    says = "{service}: beacons accept its certificate only until {expires_at}"


class ReactorPublicWithoutTLS(MachineFault, tag="reactor_public_without_tls"):
    """The Reactor has no certificate, and listens on an address of the internet."""

    headline = "the Reactor's tokens may cross the internet in plain text"
    step = (
        "add `tls_cert_file` and `tls_key_file`, and give the beacons `wss://` URLs. If a firewall "
        "admits only a private network, add this code to `ignore_warnings` instead"
    )
    service: Public[str]
    address: Public[str]

    says = (
        "{service} listens on the public address {address} without TLS, so anybody on the way can "
        "read a token, and set off its rules"
    )


class SenderOverShare(StatusWarning, tag="reactor_sender_over_share"):
    """The Reactor refuses a host's events, because their tasks have used up its share of the
    state."""

    headline = "the Reactor refuses the events of {host}"
    step = (
        "quieten the noisy host, or raise `state_limit`. If nobody needs the finished tasks, run "
        "`nefia queue remove --queue _reactor --state done`, and likewise for the queues of your "
        "`enqueue` actions"
    )
    scope = "cluster"
    host: Public[str]
    """The host that was refused last."""
    held_bytes: int
    """What its tasks count against `state_limit`."""
    total_bytes: int
    """The same for the tasks of all hosts."""

    def fact(self) -> str:
        return (
            f"the Reactor refuses the events of {self.host}, which has used up its share of the "
            f"state: its tasks take {format_size(self.held_bytes)}, and those of all hosts "
            f"{format_size(self.total_bytes)}"
        )
