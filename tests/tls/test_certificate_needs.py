"""What a certificate needs next, and what the operator is told once it stays expired."""

from datetime import timedelta

import pytest
from attrs import evolve

from nefia.api.remarks.daemon import RenewalFailed, RenewalRefused
from nefia.provisioning.certificate_needs import Need, Situation, need_of, warning_of
from nefia.raft.configuration import Member
from nefia.tls.ca_rotation import Step
from nefia.tls.certificates import CA_LIFETIME
from nefia.tls.credentials import load_credentials
from tests.tls.cluster import DUE, LIFETIME, ago, new_ca, write_credentials

FRESH = timedelta()
EXPIRED = 2 * LIFETIME
EARLY = -LIFETIME / 2
MEMBER = Member("a", "192.0.2.1:9700", voter=True)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return write_credentials(tmp_path_factory.mktemp("tls"), new_ca(), "a")


def situation(files, age, *, is_provisional=False, **changes):
    credentials = load_credentials(files)
    if is_provisional:
        own, ca = credentials.path
        credentials = evolve(credentials, path=(evolve(own, full_lifetime=LIFETIME), ca))
    usual = Situation(
        credentials=credentials,
        now=ago(-age),
        is_date_steady=True,
        is_in_use=True,
        is_from_own_ca=True,
        may_renew=True,
        step=None,
    )
    return evolve(usual, **changes)


@pytest.mark.parametrize(
    ("age", "changes", "need"),
    [
        (FRESH, {}, Need.NOTHING),
        (FRESH, {"is_date_steady": False}, Need.NOTHING),
        (DUE, {}, Need.RENEWAL),
        (DUE, {"step": Step.DISTRUST}, Need.RENEWAL),
        (DUE, {"step": Step.TRUST}, Need.ROTATION),
        (DUE, {"step": Step.SWITCH, "may_renew": False}, Need.ROTATION),
        (DUE, {"may_renew": False}, Need.OPERATOR),
        (DUE, {"is_from_own_ca": False}, Need.OPERATOR),
        (DUE, {"is_date_steady": False}, Need.PATIENCE),
        (DUE, {"is_in_use": False}, Need.PATIENCE),
        (EXPIRED, {}, Need.LATE_RENEWAL),
        (EXPIRED, {"is_date_steady": False}, Need.PATIENCE),
        (FRESH, {"is_provisional": True}, Need.LATE_RENEWAL),
    ],
)
def test_the_need(files, age, changes, need):
    assert need_of(situation(files, age, **changes)) is need


@pytest.mark.parametrize(
    ("age", "changes", "reason", "needs_new_ca"),
    [
        (CA_LIFETIME, {"may_renew": False}, "its CA has expired", True),
        (EXPIRED, {"step": Step.SWITCH}, "a CA rotation is unfinished", True),
        (EXPIRED, {"is_from_own_ca": False}, "nefia has not issued it", False),
        (EXPIRED, {"may_renew": False}, "tls_auto_renew is false", False),
        (EXPIRED, {}, "nobody has the key", False),
    ],
)
def test_why_a_certificate_stays_expired(files, age, changes, reason, needs_new_ca):
    failure = RenewalFailed("nobody has the key")
    warning = warning_of(situation(files, age, **changes), failure, MEMBER, files)
    assert (warning.reason, warning.needs_new_ca) == (reason, needs_new_ca)


@pytest.mark.parametrize(
    ("age", "failure", "member"),
    [
        (DUE, RenewalFailed("the holder is down"), MEMBER),
        (EXPIRED, None, MEMBER),
        (EXPIRED, RenewalRefused("it was removed"), MEMBER),
        (EXPIRED, RenewalFailed("the holder is down"), None),
    ],
)
def test_otherwise_only_the_last_failure_is_told(files, age, failure, member):
    assert warning_of(situation(files, age), failure, member, files) is failure
