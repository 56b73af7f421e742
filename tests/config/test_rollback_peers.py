"""A rollback brings back no peer and no token that was deleted from its file since."""

from base64 import b64encode

import pytest

from nefia.base.errors import Conflict
from nefia.config.push.bundle import Bundle
from nefia.config.push.rollback import require_nothing_revoked
from nefia.config.service_files import File
from tests.config.workspace import loaded

FAY = b64encode(bytes([1]) * 32).decode()
FINN = b64encode(bytes([2]) * 32).decode()


def tunnel(*keys):
    return "[Interface]\n" + "".join(f"[Peer]\nPublicKey = {key}\n" for key in keys)


def roll_back(directory, *, present, kept):
    (directory / "wg0.conf").write_text(present)
    files = {"/etc/nefia/wg0.conf": File(kept.encode(), 0o600)}
    require_nothing_revoked(loaded(directory, ""), Bundle(b"", "/etc/nefia", "", files))


@pytest.mark.parametrize("present", [tunnel(FAY), tunnel(FAY) + f"# PublicKey = {FINN}\n"])
def test_a_version_with_a_deleted_peer_is_refused(tmp_path, present):
    with pytest.raises(Conflict, match="would admit peers again") as raised:
        roll_back(tmp_path, present=present, kept=tunnel(FAY, FINN))
    assert FINN in raised.value.message
    assert FAY not in raised.value.message


def test_a_broken_file_with_more_peers_can_be_rolled_back(tmp_path):
    roll_back(tmp_path, present=tunnel(FAY, FINN) + "a typo\n", kept=tunnel(FAY))


STOLEN, OTHER = "5f" * 16, "7a" * 16
REACTOR = "services: [{name: r, kind: reactor, listen: '127.0.0.1:9500', token_file: tokens}]"


def roll_back_tokens(directory, *, present, kept, config=""):
    """Without a `config`, the present nefia.yaml has no services, as when it is invalid."""
    for name, text in present.items():
        (directory / name).touch(0o600)
        (directory / name).write_text(text)
    files = {f"/etc/nefia/{name}": File(text.encode(), 0o600) for name, text in kept.items()}
    require_nothing_revoked(loaded(directory, config), Bundle(b"", "/etc/nefia", REACTOR, files))


@pytest.mark.parametrize(
    ("present", "config"),
    [
        ({"tokens": f"{OTHER}\n"}, REACTOR),
        ({"tokens": f"{OTHER} web-1\r\n# {STOLEN} web-2\r\nshort\r\n"}, ""),
        ({"tokens": STOLEN, "new": OTHER}, REACTOR.replace("tokens", "new")),
    ],
    ids=["deleted", "invalid", "another file"],
)
def test_a_version_with_a_deleted_token_is_refused_without_showing_it(tmp_path, present, config):
    kept = {"tokens": f"{OTHER}\n{STOLEN} web-2\n"}
    with pytest.raises(Conflict, match=r"would accept tokens again .* 1 in all") as raised:
        roll_back_tokens(tmp_path, present=present, kept=kept, config=config)
    assert STOLEN not in raised.value.message


def test_one_refusal_names_all_that_force_would_bring_back(tmp_path):
    present = {"tokens": OTHER, "wg0.conf": tunnel()}
    with pytest.raises(Conflict, match=r"admit peers again .*, and accept tokens again"):
        roll_back_tokens(
            tmp_path, present=present, kept={"tokens": STOLEN, "wg0.conf": tunnel(FAY)}
        )


@pytest.mark.parametrize(
    "present", [{"tokens": f"{STOLEN},typo\n{OTHER} web-*\n", "notes": ""}, {}]
)
def test_new_tokens_comments_and_a_removed_reactor_can_be_rolled_back(tmp_path, present):
    kept = {"tokens": f"\ufeff# old title\n\n{OTHER} web-1\n", "notes": STOLEN}
    roll_back_tokens(tmp_path, present=present, kept=kept)


@pytest.mark.parametrize("services", ["services: [", "services: [a]", "services: 1"])
def test_a_version_that_makes_no_sense_is_left_to_the_check(tmp_path, services):
    require_nothing_revoked(loaded(tmp_path, ""), Bundle(b"", "/etc/nefia", services, {}))
