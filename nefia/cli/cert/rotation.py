"""`nefia cert rotate-ca`: certify the members' keys with a new CA, and wait until all use it.

The command only signs and commits the plan (`tls.ca_rotation`). The daemons carry it out, so they
finish it whatever happens to the command.
"""

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from attrs import frozen

from nefia.api.certificates import CertificateSurvey, Survey, SurveyedMember
from nefia.api.cluster import PutStatement
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NefiaError,
    NoLeader,
    NotFound,
    NotMember,
    OutcomeUnknown,
    Permission,
    TLSFailed,
    WouldLoseQuorum,
)
from nefia.base.text import printable
from nefia.cli.confirmation import confirm
from nefia.cli.framework import Setup, with_retries
from nefia.cli.output import note, show, show_table
from nefia.config import require_config
from nefia.config.schema.top_level import tls_files
from nefia.raft.quorum import majority
from nefia.state.cluster.statements import encode_statement
from nefia.tls import operator_key, own_ca
from nefia.tls.ca_rotation import KIND, MAX_REPLACED_CAS, RotationPlan
from nefia.tls.certificates import CA_LIFETIME, NODE_LIFETIME, make_ca
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import CA_KEY, MODES, TlsFiles, write_file
from nefia.tls.openssl import x509
from nefia.tls.own_ca import key_of

WAIT_SECONDS = 60.0
POLL_SECONDS = 0.5


@frozen
class Candidate:
    """A member whose key is to be certified."""

    id: str
    address: str
    certificate: x509.Certificate
    issuer: str
    not_before: int
    """The new certificate must not begin before this Unix time, or it would count as revoked."""


def rotate_ca(
    setup: Setup, confirmed: Sequence[str], without: Sequence[str], *, dry_run: bool
) -> None:
    """Run the command. Any error before the plan is sent leaves everything as it was."""
    directory = require_config(setup.config, os.environ).absolute().parent
    # A user who is not root should get the error about the key, not a later one about nefia.yaml.
    with suppress(NotFound):
        operator_key.require_key(directory)
    cluster = setup.load_cluster().cluster
    if not cluster.tls_enabled:
        raise TLSFailed("there is no CA to replace, since TLS is not enabled on this node")
    pin = operator_key.format_public_key(operator_key.require_key(directory).public_key())
    files = tls_files(cluster)
    survey = setup.call(CertificateSurvey())
    present = _present(survey, without, cluster.node_id)
    cas = load_credentials(files, cluster.node_id).cas
    candidates = [_candidate(member, cas, pin) for member in present]
    absent = [member for member in survey.members if member not in present]
    rows = [(each.id, each.address, key_of(each.certificate)) for each in candidates]
    show_table(("ID", "ADDRESS", "KEY SHA-256"), rows)
    for member in absent:
        note(f"{member.id} will be locked out: {printable(member.error or '--without')}")
    for node_id in sorted(_invited(survey)):
        note(f"The invitation of {printable(node_id)} will end.")
    _require_no_invitation(survey, without)
    result = {
        "changed": not dry_run,
        "members": [{"id": id_, "address": address, "key": key} for id_, address, key in rows],
        "locked_out": [member.id for member in absent],
    }
    if dry_run:
        show(result)
        return
    _require_confirmed([key for *_, key in rows], confirmed)
    _require_unchanged(survey, setup.call(CertificateSurvey()), without)
    plan = _make_plan(survey, candidates, absent, files)
    version = survey.next_version
    statement = operator_key.sign(directory, survey.cluster_id, KIND, version, plan.encode())
    _submit(setup, encode_statement(statement), plan.pending_key(files))
    _wait(setup, plan)
    show(result, f"The CA is replaced. Its key is {files.ca.with_name(CA_KEY)}, on this node only.")
    note("Back it up, as `nefia backup FILE` does. Earlier backups hold the old CA.")
    for member in absent:
        note(
            f"Run `nefia cluster remove-peer --id {member.id} --forward`. To bring that node "
            "back, move its nefia.yaml and *.pem files away, and invite it again."
        )


def _present(survey: Survey, without: Sequence[str], own_id: str) -> list[SurveyedMember]:
    """Return the members to certify, which must be able to continue without the others."""
    members = survey.members
    if unknown := {*without} - {member.id for member in members} - _invited(survey):
        raise NotMember(f"--without: {printable(min(unknown))} is not a member of this cluster")
    if own_id in without:
        raise InvalidArgument(f"--without: {own_id} is this node", hint="run it on another member")
    present = [member for member in members if member.report and member.id not in without]
    ids = {member.id for member in present}
    voters = frozenset(member.id for member in members if member.voter)
    if len(ids & voters) < majority(voters):
        raise WouldLoseQuorum(
            f"only {len(ids & voters)} of {len(voters)} voters would get a new certificate",
            hint="bring the other nodes back first",
        )
    if survey.leader_id in without:
        raise Conflict(f"{survey.leader_id} leads", hint="run nefia cluster transfer-leader")
    if survey.leader_id not in ids:
        raise NoLeader("no leader answers", hint="see nefia why")
    return present


def _invited(survey: Survey) -> set[str]:
    """Return the nodes that any member has invited, and that are not members yet."""
    members = survey.members
    invited = {node_id for m in members if m.report for node_id in m.report.invited}
    return invited - {member.id for member in members}


def _require_no_invitation(survey: Survey, without: Sequence[str]) -> None:
    """An invited machine cannot be certified, because the operator cannot confirm its key yet."""
    if invited := [*map(printable, sorted(_invited(survey) - {*without}))]:
        raise Conflict(
            f"replacing the CA would end the invitation of {', '.join(invited)}",
            hint=f"let it join and start its daemon first, or add --without {invited[0]} and "
            "invite it again afterwards",
        )


def _candidate(member: SurveyedMember, cas: tuple[x509.Certificate, ...], pin: str) -> Candidate:
    """Check that the member can take part. Raises NefiaError."""
    node_id = member.id
    report = member.report
    assert report is not None, "the member is present"
    certificate = own_ca.parse_certificate(report.certificate.encode())
    if (issuer := own_ca.own_issuer(certificate, cas)) is None:
        raise TLSFailed(
            f"the certificate of {node_id} is not from nefia's own CA, and nefia never replaces "
            "such a certificate",
            hint="replace the CA by hand, as docs/operate/certificates.md describes",
        )
    hint = "run `nefia cert operator-key` here, and the line that it prints there"
    if report.obstacle:
        raise Permission(
            f"{node_id} cannot take part: {printable(report.obstacle)}",
            hint="fix that first" if report.operator_key else hint,
        )
    if report.operator_key != pin:
        raise Permission(f"{node_id} has pinned another operator key", hint=hint)
    return Candidate(node_id, member.address, certificate, key_of(issuer), member.not_before)


def _require_confirmed(keys: list[str], confirmed: Sequence[str]) -> None:
    """Have the operator confirm exactly these keys. The thief of a CA key can pose as a member."""
    if confirmed:
        if differing := {*keys} ^ {each.strip().lower() for each in confirmed}:
            raise Conflict(
                "the confirmed keys are not those of the members above; these are on only one of "
                f"the two lists: {printable(', '.join(sorted(differing)))}",
                hint="compare them again. --without ID leaves a member out",
            )
        return
    note("On each machine, `nefia cert inspect` of its tls_cert_file must show the same key.")
    hint = "compare the keys, and name each with --confirm KEY"
    confirm("Certify these keys with a new CA?", yes=False, hint=hint)


def _require_unchanged(before: Survey, after: Survey, without: Sequence[str]) -> None:
    """Raise Conflict if the members have changed while the operator compared their keys.

    A member that has joined since would get no certificate, and be locked out.
    """
    keys_before = {member.id: member.key for member in before.members}
    keys_after = {member.id: member.key for member in after.members}
    if keys_before != keys_after:
        raise Conflict("the members have changed meanwhile", hint="run the command again")
    _require_no_invitation(after, without)


def _make_plan(
    survey: Survey,
    candidates: list[Candidate],
    absent: list[SurveyedMember],
    files: TlsFiles,
) -> RotationPlan:
    """Create the CA and the certificates, and save the CA's key."""
    now = datetime.now(UTC)
    ca = make_ca(f"{own_ca.CLUSTER_CA_PREFIX}CA {survey.next_version + 1}", CA_LIFETIME, now)
    certificates = {}
    for each in candidates:
        start = max(now, datetime.fromtimestamp(each.not_before, UTC))
        pem = own_ca.certify(ca, each.certificate, each.id, NODE_LIFETIME, start)
        certificates[each.id] = pem.decode()
    # An earlier rotation may be unfinished, so its CAs are replaced too.
    replaces = dict.fromkeys(survey.earlier_cas[-MAX_REPLACED_CAS:])
    plan = RotationPlan(
        ca=ca.certificate.decode(),
        ca_key=key_of(own_ca.parse_certificate(ca.certificate)),
        replaces=[*(replaces | dict.fromkeys(each.issuer for each in candidates))],
        certificates=certificates,
        left_out={member.id: member.key for member in absent},
    )
    write_file(plan.pending_key(files), ca.key, MODES[CA_KEY], owner_of=files.key)
    return plan


def _submit(setup: Setup, statement: str, pending_key: Path) -> None:
    """Commit the plan, also across a failover. Repeating it is safe."""
    try:
        with_retries(lambda: setup.call(PutStatement(statement)))
    except NefiaError as error:
        if error.changed is False:
            pending_key.unlink()
            raise
        raise OutcomeUnknown(
            f"the rotation may or may not have begun: {error.message}",
            hint="if it has, it finishes by itself. Running the command again is safe",
        ) from error


def _wait(setup: Setup, plan: RotationPlan) -> None:
    """Wait until all certified members have finished. Raises OutcomeUnknown."""

    def has_finished(member: SurveyedMember) -> bool:
        if member.report is None:
            return False
        return plan.is_finished(member.id, member.report.progress)

    waiting = [*plan.certificates]
    deadline = time.monotonic() + WAIT_SECONDS
    while waiting and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        with suppress(NefiaError):  # This node's daemon may restart.
            members = setup.call(CertificateSurvey()).members
            unfinished = {member.id for member in members if not has_finished(member)}
            waiting = [each for each in waiting if each in unfinished]
    if waiting:
        raise OutcomeUnknown(
            f"the rotation has begun, but has not finished on {', '.join(waiting)} within "
            f"{WAIT_SECONDS:.0f} s, so the old CA is still trusted",
            changed=True,
            hint="it continues by itself; nefia cluster status says which member it waits for",
        )
