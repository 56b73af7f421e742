"""A rollback does not let in a leaver whose [Peer] was deleted from the tunnel's file."""

from base64 import b64encode

import pytest

from nefia.base.errors import Conflict
from nefia.config.push.bundle import Bundle
from nefia.config.push.rollback import require_no_deleted_peer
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
