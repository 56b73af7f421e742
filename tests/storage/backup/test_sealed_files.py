"""An encrypted backup opens with its secret, and each other outcome says what to do."""

import errno
import hashlib
from contextlib import ExitStack
from io import BytesIO

import pyrage
import pytest

from nefia.base.errors import DataDamaged, OutOfResources, Permission, TooLarge
from nefia.storage.backup import encryption, passphrase_mode
from nefia.storage.backup.encryption import SealedFile
from tests.storage.refusals import fails_with

MIB = 1024 * 1024
KEY = pyrage.x25519.Identity.generate()
CONTENT = b"the content"


@pytest.fixture(autouse=True)
def _plenty_of_memory(monkeypatch):
    monkeypatch.setattr(encryption, "spare_bytes", lambda: 1 << 40)


@pytest.fixture
def cheap_scrypt(monkeypatch):
    monkeypatch.setattr(passphrase_mode, "WORK_FACTOR", 2)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "nefia.age"


@pytest.fixture
def sealed(path):
    """A function that saves bytes at `path`, and opens them as a backup."""
    with ExitStack() as stack:

        def sealed(data):
            path.write_bytes(data)
            return SealedFile(stack.enter_context(path.open("rb")), path)

        yield sealed


@pytest.fixture
def by_passphrase(cheap_scrypt):
    return encrypted(encryption.with_passphrase(b"right"))


def encrypted(encrypt, content=CONTENT):
    output = BytesIO()
    encrypt(BytesIO(content).read, output.write)
    return output.getvalue()


def by_key(content=CONTENT):
    return encrypted(encryption.for_recipients([KEY.to_public()]), content)


def opened(file, *spellings):
    content, spelling = file.with_passphrase(file.header(), spellings)
    return content.getvalue(), spelling


def test_the_spelling_that_opens_the_file_is_reported(sealed, by_passphrase):
    file = sealed(by_passphrase)
    assert file.has_passphrase
    assert opened(file, b"wrong", b"right", b"unused") == (CONTENT, b"right")


@pytest.mark.parametrize("size", [0, 64 * 1024, 2 * 64 * 1024 + 1])
def test_another_implementation_of_age_reads_every_chunk(cheap_scrypt, size):
    data = encrypted(encryption.with_passphrase(b"right"), b"x" * size)
    assert pyrage.passphrase.decrypt(data, "right") == b"x" * size


@pytest.mark.parametrize("is_decrypted", [False, True])
def test_the_digest_is_that_of_the_whole_file(sealed, is_decrypted):
    content = bytes(2 * MIB + 1)
    file = sealed(data := by_key(content))
    assert not file.has_passphrase
    if is_decrypted:
        assert file.with_identities([KEY]).getvalue() == content
    assert file.digest() == hashlib.sha256(data).hexdigest()


def test_a_wrong_secret_is_not_taken_for_corruption(sealed, path, by_passphrase):
    with fails_with(Permission, f"the passphrase does not open {path}", hint="use another copy"):
        opened(sealed(by_passphrase), b"wrong")
    with fails_with(Permission, f"the key does not open {path}", hint="check it"):
        sealed(by_key()).with_identities([pyrage.x25519.Identity.generate()])


def with_other_mac(data):
    at = data.index(b"\n--- ") + 5
    return data[:at] + (b"B" if data[at:].startswith(b"A") else b"A") + data[at + 1 :]


CORRUPTIONS = {
    "no end of the header": lambda data: data[:60],
    "invalid header": lambda data: data.replace(b" 2\n", b" 23\n", 1),
    "wrong MAC of the header": with_other_mac,
    "wrong tag in the payload": lambda data: data[:-1],
}


@pytest.mark.parametrize("part", CORRUPTIONS)
def test_the_corrupt_part_is_named(sealed, path, by_passphrase, part):
    message = f"{path} is corrupt or incomplete ({part})"
    with fails_with(DataDamaged, message, hint="use another copy"):
        opened(sealed(CORRUPTIONS[part](by_passphrase)), b"right")


@pytest.mark.parametrize("corrupt", [with_other_mac, lambda data: data[:-1]])
def test_a_corrupt_file_for_a_key_is_reported_in_one_line(sealed, path, corrupt):
    with fails_with(DataDamaged, f"{path} is corrupt", hint="use another copy") as raised:
        sealed(corrupt(by_key())).with_identities([KEY])
    assert raised.value.message.isprintable()
    assert not raised.value.message.endswith(("(None)", "()"))


@pytest.mark.parametrize(
    ("start", "cause", "hint"),
    [
        (b"age-encryption.org/v1\r\n", "saved as text", "as a binary file"),
        ("\ufeffage-encryption.org/v1\n".encode("utf-16-le"), "saved as text", "as a binary file"),
        ("age-encryption.org/v1\n".encode("utf-8-sig"), "saved as text", "as a binary file"),
        (b"-----BEGIN AGE ENCRYPTED FILE-----\n", "in ASCII armor", "nefia.age | base64 -di"),
        (b'{"format": 1}\n', "is not a file of nefia backup", "use nefia snapshot restore"),
        (b"", "is empty", "add -i there"),
    ],
)
def test_a_foreign_file_is_recognized_by_its_beginning(sealed, path, start, cause, hint):
    with fails_with(DataDamaged, path, cause, hint=hint):
        sealed(start)


@pytest.mark.parametrize(("extra", "error"), [(0, DataDamaged), (1, TooLarge)])
def test_a_backup_may_have_2_gib(path, extra, error):
    with path.open("w+b") as sparse:
        sparse.write(passphrase_mode.MAGIC)
        sparse.truncate(2 * 1024 * MIB + extra)
        sparse.seek(0)
        with fails_with(error, path, "larger than 2" if extra else "no end of the header"):
            SealedFile(sparse, path)


def test_a_file_that_grows_beyond_the_limit_is_refused_too(sealed, path, monkeypatch):
    """So is a pipe, which has no size at first."""
    file = sealed(data := by_key())
    monkeypatch.setattr(encryption, "MAX_BYTES", len(data))
    assert file.digest() == hashlib.sha256(data).hexdigest()
    with path.open("ab") as appending:
        appending.write(b"x")
    with fails_with(TooLarge, path):
        file.digest()


def test_a_new_passphrase_needs_64_mib(monkeypatch):
    monkeypatch.setattr(encryption, "spare_bytes", lambda: 63 * MIB)
    with fails_with(OutOfResources, "a passphrase needs 64", "only 63", hint="--recipient") as it:
        encryption.with_passphrase(b"right")
    assert (it.value.changed, it.value.details) == (False, {"full": False})


def test_the_highest_work_factor_of_age_needs_4_gib(sealed, path, by_passphrase, monkeypatch):
    file = sealed(by_passphrase.replace(b" 2\n", b" 22\n", 1))
    monkeypatch.setattr(encryption, "spare_bytes", lambda: 4096 * MIB)
    assert file.header().work_factor == 22
    monkeypatch.setattr(encryption, "spare_bytes", lambda: 4096 * MIB - 1)
    with fails_with(OutOfResources, f"passphrase of {path} needs 4", hint=f"age -d {path} |"):
        file.header()


def test_the_content_must_fit_into_memory(sealed, path, monkeypatch):
    data = by_key()
    monkeypatch.setattr(encryption, "spare_bytes", lambda: len(data) - 1)
    with fails_with(OutOfResources, f"{path} needs", hint="use a larger machine"):
        sealed(data).with_identities([KEY])


def test_a_full_disk_keeps_its_error_while_encrypting():
    def write(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(OSError, match="No space left") as raised:
        encryption.for_recipients([KEY.to_public()])(BytesIO(CONTENT).read, write)
    assert raised.value.errno == errno.ENOSPC
