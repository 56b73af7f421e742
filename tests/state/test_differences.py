"""The preview of a restore leaves out no kind of record, and shows no secret."""

import pytest
from msgspec.structs import replace

from nefia.state.differences import COUNTED, RIGHTS, differences, restored
from nefia.state.records import KINDS, SealedSecret, TunnelRecord
from tests.state.wire_records import DEFAULTS, DNS, PEER, PROFILE, RECORDS

SHOWN = [
    kind
    for kind in KINDS.values()
    if kind.stored.restore.takes_saved and kind not in (*COUNTED, *RIGHTS)
]


def preview(present, saved) -> list[str]:
    return [*map(str, differences(present, restored(present, saved)))]


@pytest.mark.parametrize("kind", SHOWN, ids=lambda kind: kind.stored.kind)
def test_each_kind_that_a_restore_brings_back_is_shown(kind):
    now = replace(PEER, allowed_ips=("10.77.0.9/32",))
    saved = next(each for each in RECORDS if type(each) is kind)

    sentences = preview([now], [now, saved])

    assert sentences
    assert all(each.startswith(kind.stored.kind.replace("_", " ")) for each in sentences)
    if not issubclass(kind, TunnelRecord):
        assert sentences[0].endswith(" would be added.")


def test_an_unchanged_state_has_no_differences():
    state = [PEER, PROFILE, DEFAULTS, DNS]
    assert preview(state, state) == []


def test_it_follows_each_kinds_rule():
    secret = SealedSecret("token", b"new")
    assert preview([DNS, secret], [replace(secret, sealed=b"old")]) == []
    assert preview([DEFAULTS], [])[0].endswith("client.dns is empty now, and would be unset.")


def test_a_peer_has_its_name_and_its_secret_is_not_shown():
    then = replace(PEER, name="old-laptop", sealed_key=b"\x01" * 48)
    assert preview([PEER], [then]) == [
        "tunnel peer laptop of wg0: name is laptop now, and would be old-laptop.",
        "tunnel peer laptop of wg0: sealed_key would change.",
    ]
