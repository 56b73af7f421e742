"""The plan that `nefia cert rotate-ca` signs, and its steps on one node's files.

Each node goes through three steps, and each step is one atomic write:

1. `TRUST`: add the new CA to `tls_ca_file`.
2. `SWITCH`: install the node's new certificate, once all certified members have taken step 1.
3. `DISTRUST`: remove the old CAs, once all certified members have taken step 2.

A member is *certified* if the plan has a new certificate for it. Two members are never more than
one step apart, so they always accept each other. A node's next step follows from its files alone,
so it continues after a crash at any point.
"""

from collections.abc import Mapping
from datetime import datetime
from enum import Enum
from pathlib import Path

import msgspec
from attrs import evolve

from nefia.api.certificates import Progress
from nefia.base.errors import NewerFormat, Permission, TLSFailed
from nefia.tls import own_ca
from nefia.tls.certificates import parse_certificates, private_key
from nefia.tls.context import require_working
from nefia.tls.credentials import Credentials, load_credentials
from nefia.tls.invitation import fingerprint_of
from nefia.tls.keystore import CA_KEY, TlsFiles, read_file, read_secret, replace_file
from nefia.tls.own_ca import key_of, own_issuer, parse_certificate, pem_of

KIND = "ca"
"""The kind of the signed statement whose body is a `RotationPlan`."""
PLAN_FORMAT = 1
MAX_REPLACED_CAS = 16
RETIRED_CA_KEY = f"{CA_KEY}.retired"


class Step(Enum):
    """The steps, with what a member has done once it has taken each."""

    TRUST = "trust the new CA"
    SWITCH = "use the new certificate"
    DISTRUST = "stop trusting the old CA"


def progress_of(credentials: Credentials) -> Progress:
    issuer = own_issuer(credentials.certificate, credentials.cas)
    return Progress([*map(key_of, credentials.cas)], key_of(issuer) if issuer else "")


class RotationPlan(msgspec.Struct, frozen=True, kw_only=True):
    """A CA rotation. It holds no secret."""

    format: int = PLAN_FORMAT
    ca: str
    """The new CA's certificate in PEM."""
    ca_key: str
    """The fingerprint of its key."""
    replaces: list[str]
    """The fingerprints of the old CAs' keys. Any other CA in `tls_ca_file` stays."""
    certificates: dict[str, str]
    """The new certificate of each member that the operator has confirmed, in PEM."""
    left_out: dict[str, str]
    """The other members, each with the fingerprint of its newest key, or ""."""

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, body: bytes) -> RotationPlan:
        """Raises NewerFormat."""
        try:
            plan = msgspec.json.decode(body, type=cls)
        except msgspec.MsgspecError:
            plan = None
        if plan is None or plan.format != PLAN_FORMAT:
            raise NewerFormat("the CA rotation is from a newer version of nefia; upgrade this node")
        return plan

    def next_step(self, node_id: str, own: Progress) -> Step | None:
        """Return the step that this node takes next, or None if there is none for it."""
        if own.issuer == self.ca_key:
            return Step.DISTRUST if {*own.trusted} & {*self.replaces} else None
        if own.issuer not in self.replaces or node_id not in self.certificates:
            return None
        return Step.SWITCH if self.ca_key in own.trusted else Step.TRUST

    def is_finished(self, node_id: str, own: Progress) -> bool:
        return own.issuer == self.ca_key and self.next_step(node_id, own) is None

    def blockers(self, step: Step, others: Mapping[str, Progress | None]) -> list[str]:
        """Return the members that must advance before `step`. None means no answer."""

        def is_ready(other: Progress | None) -> bool:
            if other is None or self.ca_key not in other.trusted:
                return False
            return step is Step.SWITCH or other.issuer not in self.replaces

        if step is Step.TRUST:
            return []
        return [node_id for node_id in sorted(others) if not is_ready(others[node_id])]

    def take(self, step: Step, files: TlsFiles, node_id: str, now: datetime) -> None:
        """Write the files for `step`, unless they are past it. Raises TLSFailed and Permission."""
        found = load_credentials(files, node_id)
        if self.next_step(node_id, progress_of(found)) is not step:
            return
        if step is Step.SWITCH:
            new = parse_certificate(self.certificates[node_id].encode())
            self._adopt_new_key(files)  # All certified members trust what it signs.
            own_ca.install(files, node_id, found.certificate, new, now)
            return
        if read_file(files.ca).count(b"-----BEGIN") != len(found.cas):
            raise TLSFailed(
                f"{files.ca} holds more than certificates, so nefia does not rewrite it"
            )
        if step is Step.TRUST:
            self._retire_old_key(files)
            cas = [*found.cas, *parse_certificates(self.ca.encode())]
        else:
            cas = [ca for ca in found.cas if key_of(ca) not in self.replaces]
        require_working(evolve(found, cas=tuple(cas)), f"the new {files.ca}")
        replace_file(files.ca, b"".join(map(pem_of, cas)))

    def pending_key(self, files: TlsFiles) -> Path:
        """Return where the new CA's key waits on the member that ran the command."""
        return files.ca.with_name(f"{CA_KEY}.{self.ca_key[:16]}")

    def _retire_old_key(self, files: TlsFiles) -> None:
        """Set an old CA key aside, so that this member invites nobody who would be locked out."""
        path = files.ca.with_name(CA_KEY)
        try:
            key = private_key(read_secret(path))
        except Permission, ValueError:
            return
        if fingerprint_of(key.public_key()) in self.replaces:
            _rename(path, path.with_name(RETIRED_CA_KEY))

    def _adopt_new_key(self, files: TlsFiles) -> None:
        path = files.ca.with_name(CA_KEY)
        pending = self.pending_key(files)
        if pending.exists():
            if path.exists():
                _rename(path, path.with_name(RETIRED_CA_KEY))
            _rename(pending, path)


def _rename(path: Path, to: Path) -> None:
    try:
        path.rename(to)
    except OSError as error:
        raise Permission(f"{path} cannot be renamed: {error.strerror}") from None
