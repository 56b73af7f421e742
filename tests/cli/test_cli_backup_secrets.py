"""Passphrases and keys as people save them, the memory of a backup, and files that are none."""

import codecs
import os
import shutil
import subprocess
import sys
import textwrap
import tracemalloc
import unicodedata
from io import BytesIO
from pathlib import Path

import pyrage
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from nefia.base.errors import DataDamaged, InvalidArgument
from nefia.base.memory import spare_bytes
from nefia.storage.backup import archive, encryption, passphrase_mode
from nefia.storage.backup.recipients import parse_identities, parse_recipients
from tests.cli.backups import Machine
from tests.cli.backups import machine as machine
from tests.cli.backups import open_directory as open_directory
from tests.cli.fake_daemon import run

pytestmark = pytest.mark.slow

MIB = 1024 * 1024
CHUNK = 64 * 1024
WORD, OTHER_WORD = "\u0441\u0435\u043a\u0440\u0435\u0442", "\u0434\u0440\u0443\u0433\u043e\u0439"
"""Two Russian words of six letters."""
AGE = pyrage.x25519.Identity.generate()
SSH = Ed25519PrivateKey.generate()
SSH_PUBLIC = (
    SSH.public_key()
    .public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH)
    .decode()
)
SSH_PRIVATE = SSH.private_bytes(
    serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption()
).decode()


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passphrase_mode, "WORK_FACTOR", 2)


def option(machine: Machine, content: bytes) -> tuple[str, str]:
    path = machine.root.with_name("passphrase")
    path.write_bytes(content)
    return "--passphrase-file", str(path)


def opening(machine: Machine, content: bytes):
    return run("restore", str(machine.file), "--dry-run", *option(machine, content))


def sealed_by(encrypt: encryption.Encrypt, plain: bytes) -> bytes:
    parts: list[bytes] = []
    encrypt(BytesIO(plain).read, parts.append)
    return b"".join(parts)


def unsealed(path: Path, content: bytes, passphrase: bytes) -> bytes:
    path.write_bytes(content)
    with path.open("rb") as file:
        sealed = encryption.SealedFile(file, path)
        return sealed.with_passphrase(sealed.header(), [passphrase])[0].getvalue()


# Passphrases.


def test_no_other_passphrase_opens_a_backup(machine: Machine, quick: None) -> None:
    made = machine.back_up(*option(machine, f"{WORD}\r\n".encode("cp1251")))
    assert (made.exit_code, "is not UTF-8" in made.stderr) == (0, True)
    for other in (OTHER_WORD.encode("cp1251"), OTHER_WORD.encode(), "\ufffd".encode() * 6):
        assert "does not open" in opening(machine, other).stderr
    for encoding in ("cp1251", "utf-8", "utf-16"):
        opened = opening(machine, f"{WORD}\n".encode(encoding))
        assert (opened.exit_code, "garbled" in opened.stderr) == (0, False)


def test_a_backup_with_a_garbled_passphrase_still_opens(machine: Machine, quick: None) -> None:
    machine.back_up()
    plain = pyrage.decrypt(machine.file.read_bytes(), [machine.identity])
    machine.file.write_bytes(sealed_by(encryption.with_passphrase("\ufffd".encode() * 6), plain))
    for encoding in ("cp1251", "koi8-r", "utf-8"):
        opened = opening(machine, f"{WORD}\r\n".encode(encoding))
        assert (opened.exit_code, "garbled passphrase" in opened.stderr) == (0, True)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("made", "given"), [("NFC", "NFD"), ("NFD", "NFC")])
def test_an_accent_may_be_a_character_of_its_own(
    machine: Machine, quick: None, made: str, given: str
) -> None:
    machine.back_up(*option(machine, unicodedata.normalize(made, "grüne Wiese").encode()))
    opened = opening(machine, unicodedata.normalize(given, "grüne Wiese").encode())
    assert (opened.exit_code, "garbled" in opened.stderr) == (0, False)
    assert "does not open" in opening(machine, b"grune Wiese").stderr


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("two words \n", "ends with a space"),
        ("two\u00a0words\n", "non-breaking space"),
        ("two\nwords\n", "only the first line"),
        ("M\ufffdnchen\n", "replacement characters"),
    ],
)
def test_an_odd_passphrase_works_with_a_warning(
    machine: Machine, quick: None, content: str, cause: str
) -> None:
    assert cause in machine.back_up(*option(machine, content.encode())).stderr
    opened = opening(machine, content.encode())
    assert (opened.exit_code, cause in opened.stderr) == (0, True)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("heading", ["# for the backup", "----------"])
def test_a_heading_is_no_passphrase(machine: Machine, heading: str) -> None:
    refused = machine.back_up(*option(machine, f"{heading}\ntwo words\n".encode()))
    assert "is a comment" in refused.stderr
    assert not machine.file.exists()


# The format.


@pytest.mark.parametrize("size", [0, 1, CHUNK, CHUNK + 1, 20 * CHUNK])
def test_a_stream_comes_back(tmp_path: Path, quick: None, size: int) -> None:
    plain = os.urandom(size)
    sealed = sealed_by(encryption.with_passphrase(b"words"), plain)
    assert unsealed(tmp_path / "f", sealed, b"words") == plain
    sealed = sealed_by(encryption.for_recipients([AGE.to_public()]), plain)
    assert pyrage.decrypt(sealed, [AGE]) == plain


@pytest.mark.release
def test_another_implementation_agrees(tmp_path: Path) -> None:
    plain = os.urandom(2 * CHUNK)
    ours = sealed_by(encryption.with_passphrase(WORD.encode()), plain)
    assert passphrase_mode.Header.parse(ours).memory_bytes == 64 * MIB
    assert pyrage.passphrase.decrypt(ours, WORD) == plain
    assert unsealed(tmp_path / "f", pyrage.passphrase.encrypt(plain, WORD), WORD.encode()) == plain


def test_a_changed_stream_is_corrupt(tmp_path: Path, quick: None) -> None:
    whole = sealed_by(encryption.with_passphrase(b"words"), bytes(2 * CHUNK))
    mac = whole.index(b"\n--- ") + 5
    other_mac = whole[:mac] + (b"B" if whole[mac] == ord("A") else b"A") + whole[mac + 1 :]
    cut = [whole[:end] for end in (40, mac + 44, -CHUNK - 16, -1)]
    for content in (*cut, whole + b"\n", other_mac, whole.replace(b" 2\n", b" 23\n", 1)):
        with pytest.raises(DataDamaged, match="is corrupt"):
            unsealed(tmp_path / "f", content, b"words")


@pytest.mark.parametrize("failing", [1, 2])
def test_no_failed_write_is_overlooked(failing: int) -> None:
    def write(part: bytes) -> None:
        nonlocal failing
        failing -= bool(part)
        if not failing:
            raise OSError(28, "No space left on device")

    with pytest.raises(OSError, match="No space"):
        encryption.for_recipients([AGE.to_public()])(BytesIO(bytes(CHUNK + 9000)).read, write)


# Recipients and identities.


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    "form",
    [
        "{ssh} me@laptop\n{age}\n",
        "\ufeff# ours\r\n{age}\r\n\r\n{ssh} me@laptop\r\n",
        "{ssh} {age}",
        "{age},{ssh}",
        "{ssh} me@laptop{age}",
        "{age}\u200b\n  {ssh}",
        "\udcff\udcfe{age}\r\n{ssh}\r",  # A shell has read it from a file in UTF-16.
    ],
)
def test_every_recipient_in_a_value_counts(machine: Machine, form: str) -> None:
    machine.back_up("--recipient", form.format(ssh=SSH_PUBLIC, age=AGE.to_public()))
    for identity in (AGE, pyrage.ssh.Identity.from_buffer(SSH_PRIVATE.encode())):
        assert pyrage.decrypt(machine.file.read_bytes(), [identity])


@pytest.mark.parametrize(
    "rest",
    [
        "\necdsa-sha2-nistp256 AAAAE2VjZHNhLXNoYTItbmlzdHAyNTY=",
        " ecdsa-sha2-nistp256 AAAAE2VjZHNhLXNoYTItbmlzdHAyNTY=",
        f" {str(AGE.to_public())[:-1]}",
        f"\n{SSH_PUBLIC[:-8]}",
        f"\n{AGE}",
    ],
    ids=["line", "word", "short age", "short ssh", "private"],
)
def test_no_unusable_recipient_is_dropped(rest: str) -> None:
    with pytest.raises(InvalidArgument, match="not a supported public key"):
        parse_recipients([f"{SSH_PUBLIC} me@laptop{rest}"])


@pytest.mark.parametrize(
    "save",
    [
        lambda text: codecs.BOM_UTF8 + text.encode(),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: f"Für den Tresor:\n{text}".encode("cp1252"),
        lambda text: textwrap.indent(text, "\u200b ").replace(" ", "\u00a0").strip().encode(),
    ],
)
@pytest.mark.parametrize("text", [f"{AGE}\n", SSH_PRIVATE], ids=["age", "ssh"])
def test_a_private_key_is_read(save, text: str) -> None:
    sealed = pyrage.encrypt(b"x", parse_recipients([SSH_PUBLIC, str(AGE.to_public())]))
    assert pyrage.decrypt(sealed, parse_identities(save(text), "key")) == b"x"


def test_every_private_key_in_a_file_counts() -> None:
    assert len(parse_identities(f"{AGE}\n{SSH_PRIVATE}".encode(), "key")) == 2


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (SSH_PUBLIC, "holds a public key"),
        (str(AGE)[:-1], "incomplete"),
        ("PuTTY-User-Key-File-3: ssh-ed25519", "PuTTY"),
        ("age-encryption.org/v1\n", "itself encrypted"),
    ],
    ids=["public", "short", "putty", "encrypted"],
)
def test_another_file_than_a_private_key_is_named(text: str, cause: str) -> None:
    with pytest.raises(InvalidArgument, match=cause):
        parse_identities(text.encode(), "key")


# Memory.


def peak_of(action) -> int:
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("start", "size", "cause"),
    [
        (b"", 3 * 2**30, "is not a file of nefia backup"),
        (passphrase_mode.MAGIC, 3 * 2**30, "is larger than 2GiB"),
        (passphrase_mode.MAGIC, 2**30, "is corrupt"),
        (b"age-encryption.org/v1\r\n", 100, "as text"),
        (b"-----BEGIN AGE ENCRYPTED FILE-----\n", 100, "ASCII armor"),
    ],
)
@pytest.mark.release
def test_a_foreign_file_is_refused_unread(
    tmp_path: Path, start: bytes, size: int, cause: str
) -> None:
    path, results = tmp_path / "file", []
    path.write_bytes(start)
    os.truncate(path, size)
    assert peak_of(lambda: results.append(run("restore", str(path)))) < 32 * MIB
    assert cause in results[0].stderr


@pytest.mark.release
def test_the_commands_work_within_256_mib(machine: Machine) -> None:
    def limited(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = ["prlimit", f"--as={256 * MIB}", sys.executable, "-m", "nefia", *arguments]
        # Otherwise glibc may reserve 64 MiB of addresses for each thread, which take no memory.
        variables = os.environ | {"MALLOC_ARENA_MAX": "1"}
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    arguments = str(machine.file), *option(machine, b"words")
    assert "the backup is written" in limited("backup", *arguments).stderr  # No daemon runs.
    script = machine.files()[machine.etc / "bin/app.sh"]
    shutil.rmtree(machine.root)
    assert limited("restore", *arguments, "--yes").returncode == 0
    assert machine.files()[machine.etc / "bin/app.sh"] == script


def test_an_old_backup_says_what_memory_it_needs(
    machine: Machine, quick: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.back_up(*option(machine, b"words"))
    machine.file.write_bytes(machine.file.read_bytes().replace(b" 2\n", b" 19\n", 1))
    monkeypatch.setattr(encryption, "spare_bytes", lambda: 200 * MIB)
    machine.refuses(lambda: opening(machine, b"words"), "needs 512MiB of memory", "only 200MiB")


def test_a_snapshot_is_never_copied() -> None:
    manifest = archive.Manifest(
        config="/c", data_dir="/d", node_id="n", bind_addr="", advertise_addr="", tls_files=None
    )
    files = {Path("/c"): archive.ArchivedFile(b"c", 0o600)}
    backup, results = archive.Backup(manifest, os.urandom(8 * MIB), files), []
    encrypt = encryption.for_recipients([AGE.to_public()])
    assert peak_of(lambda: encrypt(archive.pack(backup, 0), len)) < MIB

    def unpack() -> None:
        packed, read = BytesIO(), archive.pack(backup, 0)
        packed.writelines(iter(lambda: read(CHUNK), b""))
        results.append(archive.unpack(packed, ""))

    assert peak_of(unpack) < 10 * MIB
    assert results == [backup]


def test_swap_counts_as_spare_memory(tmp_path: Path) -> None:
    (tmp_path / "meminfo").write_text("MemAvailable:   102400 kB\nSwapFree:   51200 kB\n")
    assert spare_bytes(tmp_path) == 150 * MIB
