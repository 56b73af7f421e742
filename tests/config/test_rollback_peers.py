"""A rollback brings back no peer and no token that was deleted from its file since."""

from base64 import b64encode

import pytest

from nefia.base.errors import Conflict
from nefia.config.push.bundle import Bundle
from nefia.config.push.rollback import require_no_deleted_peer, require_no_deleted_token
from nefia.config.service_files import File
from tests.config.workspace import loaded

FAY = b64encode(bytes([1]) * 32).decode()
FINN = b64encode(bytes([2]) * 32).decode()


def tunnel(*keys):
    return "[Interface]\n" + "".join(f"[Peer]\nPublicKey = {key}\n" for key in keys)


def roll_back(directory, *, present, kept):
    (directory / "wg0.conf").write_text(present)
    files = {"/etc/nefia/wg0.conf": File(kept.encode(), 0o600)}
    require_no_deleted_peer(loaded(directory, ""), Bundle(b"", "/etc/nefia", "", files))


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


def roll_back_tokens(directory, *, present, kept):
    (directory / "tokens").write_text(f"{OTHER}\n")
    (directory / "tokens").chmod(0o600)
    config = loaded(directory, REACTOR)
    (directory / "tokens").write_text(present)
    files = {f"/etc/nefia/{name}": File(text.encode(), 0o600) for name, text in kept.items()}
    require_no_deleted_token(config, Bundle(b"", "/etc/nefia", "", files))


@pytest.mark.parametrize("present", [f"{OTHER}\n", f"{OTHER} web-1\r\n# {STOLEN} web-2\r\n"])
def test_a_version_with_a_deleted_token_is_refused_without_showing_it(tmp_path, present):
    with pytest.raises(Conflict, match="would accept a token again") as raised:
        roll_back_tokens(tmp_path, present=present, kept={"tokens": f"{OTHER}\n{STOLEN} web-2\n"})
    assert STOLEN not in raised.value.message


def test_new_tokens_comments_and_other_files_can_be_rolled_back(tmp_path):
    (tmp_path / "notes").write_text("")
    kept = {"tokens": f"\ufeff# old title\n\n{OTHER} web-1\n", "notes": STOLEN}
    roll_back_tokens(tmp_path, present=f"{STOLEN},typo\n{OTHER} web-*\n", kept=kept)
