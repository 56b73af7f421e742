"""Which keys a restore keeps and which it makes, as docs/design/backup-contents.md lists them."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from attrs import evolve

from nefia.base.errors import DataDamaged
from nefia.base.text import format_second
from nefia.storage.backup.archive import ArchivedFile
from nefia.storage.backup.keys import mismatched_keys, with_new_keys
from nefia.storage.snapshot.backup import summarize
from nefia.tls import certificates, operator_key, own_ca
from nefia.tls.keystore import CA_KEY, OPERATOR_KEY, OPERATOR_PIN
from tests.storage.backup.samples import backup_of, snapshot_file, tls_files
from tests.storage.refusals import fails_with
from tests.storage.sample_snapshots import MEMBERS, described

YEAR = timedelta(days=365)


def new_ca(name="nefia first"):
    return certificates.make_ca(name, 10 * YEAR, datetime.now(UTC))


def files_of(ca, *, is_witness=False):
    """Return the files of a node that has the CA key and the operator key."""
    node = certificates.make_node(ca, "node-1", YEAR, datetime.now(UTC), is_witness=is_witness)
    return operator_key.new_files() | {
        "ca.pem": ca.certificate,
        CA_KEY: ca.key,
        "node.pem": node.certificate,
        "node-key.pem": node.key,
    }


def without(files, *names):
    return {name: content for name, content in files.items() if name not in names}


def backup_with(directory, files, **names):
    archived = {name: ArchivedFile(content, 0o400) for name, content in files.items()}
    return backup_of(directory, archived, tls_files=tls_files(directory, **names))


class Restored:
    """The files that a restore writes, by name, and what it tells the operator."""

    def __init__(self, directory, files, snapshot=None, **names):
        backup, self.told = backup_with(directory, files, **names), []
        written = with_new_keys(backup, summarize(snapshot or backup.snapshot), self.told.append)
        self.files = {path.name: file.content for path, file in written.items()}
        self.new_modes = {
            path.name: file.mode for path, file in written.items() if file != backup.files.get(path)
        }
        self._manifest, self._written = backup.manifest, written

    @property
    def mismatched(self):
        return mismatched_keys(self._manifest, self._written)

    def certificate(self, name="node.pem"):
        return certificates.parse_certificates(self.files[name])[0]

    def has_usable_certificate(self, cert="node.pem", key="node-key.pem"):
        own, public = self.certificate(cert), certificates.private_key(self.files[key]).public_key()
        is_signed = own_ca.own_issuer(own, (self.certificate("ca.pem"),)) is not None
        return is_signed and own.public_key() == public


NEW_NODE_FILES = {"node.pem": 0o644, "node-key.pem": 0o600}


def test_a_node_without_tls_gets_no_keys(tmp_path):
    backup = backup_of(tmp_path, {OPERATOR_PIN: ArchivedFile(b"", 0o644)})
    assert mismatched_keys(backup.manifest, backup.files) == {}
    assert with_new_keys(backup, summarize(backup.snapshot), pytest.fail) == backup.files


@pytest.mark.parametrize("is_witness", [False, True])
def test_only_the_nodes_certificate_is_issued_again_and_like_the_old_one(tmp_path, is_witness):
    files = files_of(new_ca(), is_witness=is_witness)
    restored = Restored(tmp_path, files)
    assert (restored.new_modes, restored.told) == (NEW_NODE_FILES, [])
    assert restored.files["node-key.pem"] != files["node-key.pem"]
    assert restored.has_usable_certificate()
    new = certificates.describe(restored.certificate())
    assert (new.node_ids, new.is_witness) == ({"node-1"}, is_witness)
    assert (new.not_after - new.not_before).days == YEAR.days


def test_one_file_for_certificate_and_key_stays_one_private_file(tmp_path):
    files = files_of(new_ca())
    files["both.pem"] = files.pop("node.pem") + files.pop("node-key.pem")
    restored = Restored(tmp_path, files, cert="both.pem", key="both.pem")
    assert restored.new_modes == {"both.pem": 0o600}
    assert restored.has_usable_certificate("both.pem", "both.pem")


def test_without_the_ca_key_the_cluster_gets_a_new_ca(tmp_path):
    restored = Restored(tmp_path, without(files_of(new_ca()), CA_KEY))
    assert restored.new_modes == NEW_NODE_FILES | {"ca.pem": 0o644, CA_KEY: 0o600}
    assert restored.told == ["The backup has no CA key, so the new cluster gets a new CA."]
    assert restored.has_usable_certificate()
    assert not restored.mismatched
    assert certificates.describe(restored.certificate("ca.pem")).subject == "CN=nefia node-1"


def test_without_the_pinned_operator_key_the_cluster_gets_a_new_pair(tmp_path):
    restored = Restored(tmp_path, without(files_of(new_ca()), OPERATOR_KEY))
    assert restored.new_modes == NEW_NODE_FILES | {OPERATOR_PIN: 0o644, OPERATOR_KEY: 0o600}
    assert restored.told == ["The backup has no operator key, so the new cluster gets a new one."]
    assert not restored.mismatched


@pytest.mark.parametrize("missing", [[OPERATOR_PIN], [OPERATOR_PIN, OPERATOR_KEY]])
def test_a_cluster_that_pinned_no_operator_key_gets_none(tmp_path, missing):
    restored = Restored(tmp_path, without(files_of(new_ca()), *missing))
    assert (restored.new_modes, restored.told) == (NEW_NODE_FILES, [])


@pytest.mark.parametrize("is_garbage", [False, True])
@pytest.mark.parametrize(("key", "public"), [(CA_KEY, "ca.pem"), (OPERATOR_KEY, OPERATOR_PIN)])
def test_a_key_that_does_not_match_is_named_and_replaced(tmp_path, key, public, is_garbage):
    wrong = b"garbage" if is_garbage else files_of(new_ca())[key]
    restored = Restored(tmp_path, files_of(new_ca()) | {key: wrong})
    why, _ = restored.told
    assert why.startswith(f"The backup's {tmp_path / key} is not ")
    assert str(tmp_path / public) in why
    assert restored.new_modes.keys() == {*NEW_NODE_FILES, key, public}
    assert not restored.mismatched


def test_during_a_rotation_only_the_ca_with_a_key_stays_trusted(tmp_path):
    old, new = new_ca(), new_ca("nefia second")
    files = files_of(old) | {"ca.pem": old.certificate + new.certificate, CA_KEY: new.key}
    restored = Restored(tmp_path, files)
    assert restored.files["ca.pem"] == new.certificate
    assert (restored.new_modes, restored.told) == (NEW_NODE_FILES | {"ca.pem": 0o644}, [])
    assert restored.has_usable_certificate()


def test_a_further_ca_that_was_made_by_hand_stays_trusted(tmp_path):
    files = files_of(new_ca())
    files["ca.pem"] += new_ca("company").certificate
    assert Restored(tmp_path, files).new_modes == NEW_NODE_FILES


def test_a_ca_that_was_made_by_hand_stays_without_its_key(tmp_path):
    files = without(files_of(new_ca("company")), CA_KEY)
    restored = Restored(tmp_path, files)
    assert without(restored.files, "nefia.yaml") == files
    [advice] = restored.told
    assert "the CA stays because it was made by hand" in advice


@pytest.mark.parametrize("name", ["node.pem", "node-key.pem", "ca.pem"])
def test_a_newer_file_of_another_ca_is_left_in_place(tmp_path, name):
    files = files_of(new_ca()) | {"node.pem": files_of(new_ca("company"))["node.pem"]}
    (tmp_path / name).write_text("newer")
    restored = Restored(tmp_path, files)
    assert (without(restored.files, "nefia.yaml"), restored.told) == (without(files, name), [])


@pytest.mark.parametrize(("ahead_s", "is_told"), [(3500, False), (3700, True)])
def test_the_certificate_begins_after_those_that_are_revoked(tmp_path, ahead_s, is_told):
    began_s, origin = int(time.time()) + ahead_s, described(90)
    place = evolve(origin.place, configuration=MEMBERS.revoking_name("node-1", began_s, 5, 2))
    snapshot = snapshot_file(origin=evolve(origin, place=place))
    restored = Restored(tmp_path, files_of(new_ca()), snapshot)
    assert certificates.describe(restored.certificate()).shown.began_s == began_s
    warning = f"begins at {format_second(began_s)}, since earlier ones for node-1 are revoked"
    assert [warning in each for each in restored.told] == ([True] if is_told else [])


def test_an_unreadable_certificate_is_corruption(tmp_path):
    with fails_with(DataDamaged, "the backup's certificates cannot be used: "):
        Restored(tmp_path, files_of(new_ca()) | {"node.pem": b"garbage"})
