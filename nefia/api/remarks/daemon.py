"""The remarks about certificates, pushes, reloads and name lookups."""

import shlex
from datetime import datetime
from pathlib import PurePath

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice, StatusWarning
from nefia.base.text import listed


class CertificateNotYetValid(StatusWarning, tag="certificate_not_yet_valid"):
    """This node's certificate, or one above it, begins in the future."""

    headline = "the certificate is not valid yet"
    says = "the certificate {subject} is not valid yet"
    step = "check this machine's clock, and that of the issuer. Synchronize both with NTP"
    explains = ("no_leader", "member_unreachable")
    event = "certificate_expiring"
    lasts_seconds = 0.0
    subject: Public[str]


class CertificateExpiring(StatusWarning, tag="certificate_expiring"):
    """This node's certificate has under 30 days and a third of its life left."""

    headline = "the certificate expires soon"
    says = "the certificate {subject} expires soon ({expires_at:%Y-%m-%d %H:%M} UTC)"
    step = (
        "check that the member with the CA key runs, which renews it. If your own CA has issued "
        "the certificate, replace it"
    )
    event = "certificate_expiring"
    lasts_seconds = 0.0
    subject: Public[str]
    expires_at: datetime


class CertificateExpired(StatusWarning, tag="certificate_expired"):
    """This node's certificate has expired."""

    headline = "the certificate has expired"
    step = (
        "check that machine's clock, and start all daemons, so that the member with the CA key "
        "renews the certificate. If nefia cannot renew it, `nefia why` on that node says why"
    )
    explains = ("no_leader", "member_unreachable")
    event = "certificate_expiring"
    lasts_seconds = 0.0
    subject: Public[str]
    expires_at: datetime

    def fact(self) -> str:
        when = f"{self.expires_at:%Y-%m-%d %H:%M} UTC"
        return f"the certificate {self.subject} has expired ({when}): no new connection can be made"


class CertificateProvisional(StatusWarning, tag="certificate_provisional"):
    """This node's certificate was renewed without a leader, and lasts an hour."""

    headline = "the certificate is only provisional"
    step = (
        "start all members: it is replaced once a leader and the member with the CA key are "
        "reachable"
    )
    event = "certificate_expiring"
    lasts_seconds = 0.0
    expires_at: datetime
    says = "this node has a provisional certificate, with which it gets no pushed files"


class MembersExpired(StatusWarning, tag="members_expired"):
    """Members are running, but cannot connect because their certificates have expired."""

    step = (
        "check that the member with the CA key runs. If the certificates are not renewed within a "
        "minute, run `nefia why` on {members}"
    )
    scope = "cluster"
    explains = ("no_leader", "member_unreachable")
    members: Public[tuple[str, ...]]
    says = "the certificate has expired on {members}"


class RenewByHand(StatusWarning, tag="certificate_needs_operator", kw_only=True):
    """This node's certificate has expired, and nefia cannot renew it. `why` prints the commands."""

    headline = "the certificate must be renewed by hand"
    step = "issue a new certificate by hand, with the commands that `nefia why` prints on {node}"
    explains = ("certificate_expired", "ca_expired")
    reason: str
    node: Public[str]
    host: Public[str]
    is_witness: bool
    lifetime_s: int
    cert_file: str
    key_file: str
    ca_file: str
    is_own_ca: bool
    """False if nefia has not issued the certificate."""
    needs_new_ca: bool
    says = "this node's certificate has expired, and cannot be renewed automatically: {reason}"

    def steps(self) -> list[str]:
        """Return sentences, each followed by its commands, which are indented."""
        if not self.is_own_ca:
            return [
                f"Have your CA issue a certificate for URI:nefia://{self.node}, save it as "
                f"{self.cert_file}, and its CA in {self.ca_file}. Then check them:",
                "  nefia config check",
            ]
        renewal = [
            "On the machine that has cluster-ca-key.pem, with the directory of that file:",
            *self._issue(str(PurePath(self.ca_file).parent), {}),
            "If that key is lost, create a new CA instead, once for all nodes:",
        ]
        return [
            *(["Create a new CA, once for all nodes:"] if self.needs_new_ca else renewal),
            "  nefia cert ca --directory new-ca",
            "There, run these commands, and those that nefia why prints on the others:",
            *self._issue("new-ca", {"cluster-ca.pem": self.ca_file}),
            "Give one member the new CA key, so that certificates renew themselves again:",
            self._copy("new-ca/cluster-ca-key.pem", PurePath(self.ca_file).parent),
        ]

    def _issue(self, directory: str, more: dict[str, str]) -> list[str]:
        days, rest = divmod(self.lifetime_s, 86_400)
        lasts = f"--lifetime {self.lifetime_s}s" if rest else f"--days {days}"
        role = "--witness" if self.is_witness else "--no-witness"
        out = f"renewed-{self.node}"
        issue = f"nefia cert issue --node {self.node} {role} {lasts} --replace --out {out}"
        commands = [f"  {issue} --directory {shlex.quote(directory)}"]
        files = {"cluster-cert.pem": self.cert_file, "cluster-key.pem": self.key_file}
        if self.cert_file == self.key_file:
            commands.append(f"  cat {out}/cluster-cert.pem >> {out}/cluster-key.pem")
            del files["cluster-cert.pem"]
        return commands + [self._copy(f"{out}/{name}", to) for name, to in (files | more).items()]

    def _copy(self, source: str, target: object) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"  scp {source} {shlex.quote(f'{host}:{target}')}"


class CaEndsWithinYear(Notice, tag="ca_expires_within_year"):
    """The CA of this node's certificate has less than a year left."""

    headline = "the CA expires within a year"
    subject: Public[str]
    expires_at: datetime
    says = "the CA {subject} expires on {expires_at:%Y-%m-%d}"
    step = (
        "when all members run, replace the CA with `nefia cert rotate-ca`, or by hand if it is not "
        "nefia's own. A member that is down then would be locked out"
    )


class CaExpiring(StatusWarning, tag="ca_expiring"):
    """The CA of this node's certificate has under 30 days and a third of its life left."""

    headline = "the CA expires soon"
    step = CaEndsWithinYear.step
    event = "certificate_expiring"
    lasts_seconds = 0.0
    subject: Public[str]
    expires_at: datetime
    says = (
        "the CA {subject} expires soon ({expires_at:%Y-%m-%d %H:%M} UTC), and all its certificates "
        "with it"
    )


class CaExpired(StatusWarning, tag="ca_expired"):
    """The CA of this node's certificate has expired."""

    headline = "the CA has expired"
    step = (
        "check the clocks. If they are right, make a new CA, and issue a new certificate for each "
        "node. `nefia why` on each node prints that node's commands"
    )
    explains = ("no_leader", "member_unreachable", "certificate_expired", "members_expired")
    event = "certificate_expiring"
    lasts_seconds = 0.0
    subject: Public[str]
    expires_at: datetime
    says = (
        "the CA {subject} has expired ({expires_at:%Y-%m-%d %H:%M} UTC): no new connection can "
        "be made"
    )


class ClockOverruled(StatusWarning, tag="clock_overruled"):
    """A majority of the voters agree on a time that is over an hour from this machine's."""

    headline = "the clock is wrong"
    step = "synchronize all clocks with NTP"
    ahead_hours: int
    """It is negative if this machine's clock is behind."""

    def fact(self) -> str:
        hours = abs(self.ahead_hours)
        side = "ahead of" if self.ahead_hours > 0 else "behind"
        by = f"{round(hours / 24)} days" if hours >= 48 else f"{hours} h"
        return (
            f"this machine's clock is {by} {side} those of most voters, whose time it uses for "
            "certificates"
        )


class CertificatesRefused(StatusWarning, tag="certificates_refused"):
    """The mTLS files have changed and are invalid."""

    says = "the new certificates are refused: {reason}; the previous certificates are still in use"
    step = "run `nefia config check` on that node, and correct the files before its next restart"
    reason: str


class RenewalFailed(StatusWarning, tag="certificate_renewal_failed"):
    """The last attempt to renew this node's certificate has failed. It is repeated."""

    says = "the renewal of this node's certificate has failed: {reason}"
    step = "check that the member with the CA key runs. The renewal is repeated by itself"
    reason: str


class RenewalRefused(StatusWarning, tag="certificate_renewal_refused"):
    """This node's certificate is not valid now, and a member knows it as removed or revoked."""

    step = (
        "start all members, since one may not know yet that the node was added. If that node was "
        "removed, stop its daemon or invite it again"
    )
    explains = ("no_leader", "member_unreachable", "certificate_expired")
    reason: str
    says = "the members refuse to renew this node's certificate: {reason}"


class CaKeyMissing(StatusWarning, tag="ca_key_missing"):
    """No reachable member has the CA key."""

    headline = "no reachable member has the CA key"
    says = (
        "no reachable member has the CA key, so no certificate is renewed and no node can be "
        "invited"
    )
    step = (
        "start the member that has the CA key. Only if that machine or its key is lost for good, "
        "put {file} from a backup on another member, or run `nefia cert rotate-ca`, which locks "
        "out every member that is down"
    )
    scope = "cluster"
    follows_from = ("member_unreachable",)
    file: Public[str]
    """The name of the key's file."""
    last_holder: Public[str] = ""
    """The member that last had the key. Empty if this daemon has never found one."""

    def may_be_due_to(self, member: str) -> bool:
        return self.last_holder in ("", member)


class RotationFailed(StatusWarning, tag="ca_rotation_failed"):
    """This node's step of a CA rotation has failed. It is repeated."""

    says = "the CA rotation has failed: {reason}"
    step = "repair the cause on that node. The step is repeated by itself"
    reason: str


class RotationInProgress(StatusWarning, tag="ca_rotation_in_progress"):
    """This node has steps of a CA rotation left, and waits for nobody."""

    says = "the CA rotation is in progress, so the old CA is still trusted"
    step = (
        "keep all members running. If the warning stays for more than some minutes, run `nefia "
        "cluster status` on each"
    )
    scope = "cluster"
    lasts_seconds = 600.0  # A rotation that works needs no attention.


class RotationWaits(StatusWarning, tag="ca_rotation_waits"):
    """This node's next step of a CA rotation waits for other members."""

    headline = "the CA rotation waits for {members}"
    step = (
        "start each such member. If one is gone for good, remove it with `nefia cluster "
        "remove-peer`"
    )
    scope = "cluster"
    lasts_seconds = 600.0
    members: Public[list[str]]
    """The members whose steps are missing."""
    expires_at: Public[str | None]
    """The end of this node's old certificate, if it still uses that."""

    def fact(self) -> str:
        own = f", and this node's certificate, which expires at {self.expires_at}, is not renewed"
        return (
            f"the CA rotation waits for {', '.join(self.members)}, so the old CA is still trusted"
            f"{own if self.expires_at else ''}"
        )


class RotationUnconfirmed(StatusWarning, tag="ca_rotation_unconfirmed"):
    """Members have become unreachable before they were seen to finish a CA rotation."""

    headline = "{members} may not have finished the CA rotation"
    says = "the CA rotation is finished here, but {members} may not have finished it"
    step = RotationWaits.step
    scope = "cluster"
    members: Public[list[str]]


class RotationLeftOut(StatusWarning, tag="ca_rotation_left_out"):
    """Members cannot connect, because a CA rotation has not certified them."""

    says = "the CA was replaced without {members}"
    step = (
        "check that the other members run, since they must be a majority. Once they do, remove "
        "each member that was left out with `nefia cluster remove-peer`, and invite it again with "
        "`nefia cluster invite`"
    )
    scope = "cluster"
    explains = ("member_unreachable",)
    members: Public[list[str]]


class WorkerSocketFailed(StatusWarning, tag="worker_socket_failed"):
    """This node could not open the workers' socket. It tries again at each reload."""

    step = "create that directory or correct its permissions, and reload nefia on that node"
    says = "workers cannot connect in {directory}: {error}"
    directory: Public[str]
    error: str


class StatementRefused(StatusWarning, tag="statement_refused"):
    """This node cannot verify or record the cluster's push (`config`) or CA rotation (`ca`)."""

    step = (
        "repair the cause on that node. If it pins another operator key than the others, correct "
        "that with `nefia cert operator-key`"
    )
    subject_fields = ("kind",)
    kind: Public[str]
    reason: str

    def fact(self) -> str:
        return f'the cluster\'s "{self.kind}" is not accepted here: {self.reason}'


class PushNotInstalled(StatusWarning, tag="push_not_installed"):
    """This node has failed to install the pushed configuration. It tries again."""

    headline = "the pushed configuration is not installed"
    step = (
        "repair the cause on that node, or push a corrected configuration. The node tries again by "
        "itself"
    )
    follows_from = ("node_unfit",)
    explains = ("node_unfit",)
    version: int
    """The version of the push."""
    reason: str

    def fact(self) -> str:
        return (
            f"this node starts no service, since it lacks version {self.version} of the pushed "
            f"configuration: {self.reason}"
        )


class ReloadFailed(StatusWarning, tag="reload_failed"):
    """nefia.yaml was invalid at the last reload."""

    headline = "nefia.yaml is invalid, so the last reload changed nothing"
    step = (
        "run `nefia config check` on that node, correct nefia.yaml, and reload again. Until then, "
        "do not restart the daemon: it would not start"
    )
    errors: list[str]
    """One sentence for each mistake."""

    def fact(self) -> str:
        first, *more = self.errors
        others = f" and {len(more)} more" if more else ""
        return f"the last reload changed nothing, since nefia.yaml is invalid: {first}{others}"


class ReloadNeedsRestart(StatusWarning, tag="reload_needs_restart"):
    """The services in nefia.yaml do not suit the timeouts that are in force."""

    headline = "the last reload needs a restart of the daemon"
    step = "restart the daemons one by one, or undo the change in nefia.yaml"
    reason: Public[str]

    def fact(self) -> str:
        return f"the last reload changed nothing: {self.reason}"


class RestartNeeded(StatusWarning, tag="restart_needed"):
    """Keys of nefia.yaml have changed that a reload does not apply."""

    headline = "a changed setting needs a restart of the daemon"
    step = (
        "restart the daemon on that node, or undo the change in nefia.yaml. Restart one node at a "
        "time"
    )
    lasts_seconds = 300.0  # An operator is probably about to restart it.
    keys: Public[list[str]]

    def fact(self) -> str:
        return (
            f"{listed(self.keys)} changed in nefia.yaml, and will be in force once the daemon is "
            "restarted"
        )


class NameLookupFails(Notice, tag="name_lookup_fails"):
    """A member's host name is no longer resolved, so its last addresses are used."""

    headline = "the host name {host} is no longer resolved"
    says = "{reason}"
    step = "check this node's name servers and /etc/hosts"
    host: Public[str]
    reason: str
