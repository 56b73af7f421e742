"""The checks of certificates beyond TLS itself: node ids and revocation."""

import pytest

from nefia.base.streams import PeerCertificate
from nefia.net.handshake import KeyRejection
from nefia.net.trust import Trust
from nefia.raft.configuration import MAX_KEYS, Configuration, Member, RevokedKey, RevokedName

LOCK = RevokedKey("stolen", 12, 3)


def shown(*ids: str, key: str = "k") -> PeerCertificate:
    return PeerCertificate(frozenset(ids), key)


@pytest.mark.parametrize(
    ("certificate", "names_only", "says"),
    [
        (None, True, ""),
        (shown("n"), True, ""),
        (shown("n", "m"), True, ""),
        (shown(), False, ""),
        (shown(), True, "names no node"),
        (shown("m"), False, "is for m"),
        (shown(""), False, "is for"),
    ],
)
def test_the_certificates_that_may_speak_for_a_node(
    certificate: PeerCertificate | None, names_only: bool, says: str
) -> None:
    refusal = Trust(names_only=names_only).refuse("n", certificate)
    if not says:
        assert refusal is None
    else:
        assert refusal
        assert refusal.code == "tls"
        assert says in refusal.message


def test_a_key_that_is_locked_out_is_told_since_when_whatever_its_name() -> None:
    trust = Trust((RevokedKey("other", 1, 1), LOCK))
    for certificate in (shown("n", key="stolen"), shown(key="stolen")):
        refusal = trust.refuse("n", certificate)
        assert isinstance(refusal, KeyRejection)
        assert (refusal.code, refusal.index, refusal.term) == ("removed", 12, 3)
    assert trust.refuse("n", shown("n", key="new")) is None


def test_a_certificate_from_before_a_names_revocation_is_invalid_for_that_name() -> None:
    """A certificate that names other nodes stays valid for those. One without a name cannot be
    matched."""
    trust = Trust(revoked_names=Configuration().revoking_name("n", 100, 12, 3).revoked_names)
    old, new = (PeerCertificate(frozenset(("n", "m")), "k", began) for began in (99, 100))
    refusal = trust.refuse("n", old)
    assert isinstance(refusal, KeyRejection)
    assert (refusal.code, refusal.index, refusal.term) == ("removed", 12, 3)
    assert trust.refuse("n", new) is None
    assert trust.refuse("m", old) is None
    assert trust.refuse("n", shown()) is None


def test_a_name_has_one_lock_which_never_goes_back() -> None:
    once = Configuration().revoking_name("n", 100, 12, 3).revoking_name("m", 50, 13, 3)
    again = once.revoking_name("n", 90, 14, 4)
    assert again.revoked_names == (RevokedName("m", 50, 13, 3), RevokedName("n", 100, 14, 4))
    assert [again.not_before(each) for each in ("n", "m", "o")] == [100, 50, 0]


def member(name: str, *keys: str, named: bool = True) -> Member:
    return Member(name, f"{name}:1", voter=True, keys=keys, named=named)


def test_only_keys_that_no_other_member_has_shown_are_revoked() -> None:
    members = Configuration((member("a", "1", "2", "3"), member("b", "2")))
    assert members.exclusive_keys("a") == ("1", "3")
    assert members.exclusive_keys("b") == ()
    locked = members.without("a").revoking_keys(("1", "3"), 9, 2)
    assert locked.revoked_keys == (RevokedKey("1", 9, 2), RevokedKey("3", 9, 2))
    assert locked.with_member(member("a", "4")).revoked_keys == locked.revoked_keys, (
        "it is never lifted"
    )


def test_a_member_is_remembered_by_its_newest_keys() -> None:
    one = member("a")
    for number in range(MAX_KEYS + 1):
        one = one.with_key(str(number), named=True)
    assert one.keys == tuple(str(number) for number in range(1, MAX_KEYS + 1))
    assert one.with_key("5", named=False).keys[-2:] == (str(MAX_KEYS), "5")
    assert one.with_key(str(MAX_KEYS), named=True) is one


def test_names_are_required_once_all_have_one_and_for_good() -> None:
    some = Configuration().with_member(member("a", named=False)).with_member(member("b"))
    assert not some.names_only
    everyone = some.with_member(member("a"))
    assert everyone.names_only
    assert everyone.with_member(member("c", named=False)).names_only
    assert not Configuration().names_only
