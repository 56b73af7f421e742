"""A backup's archive keeps every byte, mode and owner, and `tar` can read it."""

import json
import tarfile
from io import BytesIO
from pathlib import Path

import pytest
from attrs import evolve

from nefia.base.errors import DataDamaged, NewerFormat
from nefia.config.files.sets import Entry, FileSet
from nefia.storage.backup.archive import ArchivedFile, pack, unpack
from tests.storage.backup.samples import backup_of, tls_files
from tests.storage.refusals import fails_with

ETC = Path("/etc/nefia")
NOW_S = 1_790_000_000
PLAIN = backup_of(ETC, {"token": ArchivedFile(b"s3cret", 0o751, "app", "staff")})
SITE = FileSet(
    "web",
    ("/srv",),
    {
        "/srv": Entry("directory", b"", 0o755, "root", "root"),
        "/srv/index": Entry("file", b"s3cret page", 0o644, "www", "www"),
        "/srv/start": Entry.link_to(Path("index")),
    },
)
WITH_SITE = evolve(PLAIN, file_sets=(SITE,))


def packed(backup, step=1 << 20):
    read = pack(backup, NOW_S)
    return b"".join(iter(lambda: read(step), b""))


def members(backup):
    with tarfile.open(fileobj=BytesIO(packed(backup))) as archive:
        return {each.name: (each, archive.extractfile(each).read()) for each in archive}


def repacked(backup, changes, kind=tarfile.REGTYPE):
    """Return the archive with other content under some names. None removes a member."""
    contents = {name: content for name, (_, content) in members(backup).items()} | changes
    buffer = BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in contents.items():
            if content is not None:
                header = tarfile.TarInfo(name)
                header.size = len(content)
                header.type = kind if name in changes else tarfile.REGTYPE
                archive.addfile(header, BytesIO(content))
    return buffer


def test_a_backup_comes_back_as_it_was():
    assert unpack(BytesIO(packed(PLAIN)), "b.age") == PLAIN


def test_only_the_files_of_services_need_the_second_format():
    assert json.loads(members(PLAIN)["manifest.json"][1])["format"] == 1
    expected = evolve(WITH_SITE, manifest=evolve(PLAIN.manifest, format=2))
    assert unpack(BytesIO(packed(WITH_SITE)), "b.age") == expected


def test_tar_finds_the_manifest_first_and_keeps_the_secrets_private():
    found = members(WITH_SITE)
    assert [(name, it.mode, it.uname, it.gname) for name, (it, _) in found.items()] == [
        ("manifest.json", 0o600, "", ""),
        ("snapshot", 0o600, "", ""),
        ("files/etc/nefia/nefia.yaml", 0o644, "", ""),
        ("files/etc/nefia/token", 0o751, "app", "staff"),
        ("services.json", 0o600, "", ""),
        ("services/srv/index", 0o600, "", ""),
    ]
    assert {header.mtime for header, _ in found.values()} == {NOW_S}
    assert found["services/srv/index"][1] == b"s3cret page"
    assert json.loads(found["services.json"][1])[0]["entries"]["/srv/index"]["content"] == ""


def test_the_archive_ends_with_the_two_empty_blocks_of_tar():
    last, _ = members(PLAIN)["files/etc/nefia/token"]
    assert packed(PLAIN)[last.offset_data + 512 :] == bytes(1024)


@pytest.mark.parametrize("size", [7, 512, 513])
def test_a_read_is_short_only_at_the_end(size):
    read, whole = pack(PLAIN, NOW_S), packed(PLAIN)
    parts = list(iter(lambda: read(size), b""))
    assert parts == [whole[at : at + size] for at in range(0, len(whole), size)]


def test_a_restored_file_is_never_setuid():
    backup = backup_of(ETC, {"run": ArchivedFile(b"", 0o6777)})
    assert unpack(BytesIO(packed(backup)), "b.age").files[ETC / "run"].mode == 0o777


def test_a_printed_backup_shows_no_content():
    assert "s3cret" not in repr(evolve(WITH_SITE, snapshot=b"s3cret"))


def test_a_newer_format_asks_for_a_newer_nefia():
    newer = repacked(PLAIN, {"manifest.json": b'{"format": 3}'})
    with fails_with(NewerFormat, "b.age has format 3", "up to 2", hint="install the newer nefia"):
        unpack(newer, "b.age")


FOREIGN = {
    "no tar": lambda: BytesIO(b"text"),
    "no manifest": lambda: repacked(PLAIN, {"manifest.json": None}),
    "a manifest that is no JSON": lambda: repacked(PLAIN, {"manifest.json": b"{"}),
    "a manifest that is a list": lambda: repacked(PLAIN, {"manifest.json": b"[]"}),
    "an incomplete manifest": lambda: repacked(PLAIN, {"manifest.json": b'{"format": 1}'}),
    "no snapshot": lambda: repacked(PLAIN, {"snapshot": None}),
    "no nefia.yaml": lambda: repacked(PLAIN, {"files/etc/nefia/nefia.yaml": None}),
    "no certificates": lambda: repacked(backup_of(ETC, {}, tls_files=tls_files(ETC)), {}),
    "no file of a service": lambda: repacked(WITH_SITE, {"services/srv/index": None}),
    "a file outside files/": lambda: repacked(PLAIN, {"filesystem/x": b""}),
    "a path that leads up": lambda: repacked(PLAIN, {"files/etc/../x": b""}),
    "a link": lambda: repacked(PLAIN, {"files/etc/x": b""}, tarfile.SYMTYPE),
}


@pytest.mark.parametrize("flaw", FOREIGN)
def test_another_archive_is_no_backup(flaw):
    with fails_with(DataDamaged, "b.age was decrypted, but is not a backup"):
        unpack(FOREIGN[flaw](), "b.age")
