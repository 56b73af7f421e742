"""Backups and their parts, made in memory."""

from pathlib import Path

from attrs import evolve

from nefia.state.records import Record
from nefia.storage.backup.archive import ArchivedFile, Backup, Manifest
from nefia.storage.snapshot.format import Encoder, Sealer, SnapshotOrigin, encode_metadata
from tests.storage.sample_snapshots import described, state


def snapshot_file(
    *more: Record, origin: SnapshotOrigin | None = None, saved_ms: int = 0, tasks: int = 0
) -> bytes:
    """Return what `nefia snapshot save` writes for a state with these further records."""
    records = [*state(90, tasks), *((each.stored.kind, each) for each in more)]
    encoder, sealer = Encoder(records), Sealer()
    data = b"".join(map(sealer.seal, iter(encoder.next_chunk, b"")))
    return encode_metadata(sealer.info(origin or described(90), encoder.kinds), saved_ms) + data


def backup_of(directory: Path, files: dict[str, ArchivedFile], **manifest) -> Backup:
    """Return a backup of node-1, with these files and nefia.yaml in `directory`."""
    plain = Manifest(
        config=str(directory / "nefia.yaml"),
        data_dir="/var/lib/nefia",
        node_id="node-1",
        bind_addr="0.0.0.0:9700",
        advertise_addr="192.0.2.1:9700",
        tls_files=None,
    )
    files = {"nefia.yaml": ArchivedFile(b"services: []\n", 0o644)} | files
    placed = {directory / name: file for name, file in files.items()}
    return Backup(evolve(plain, **manifest), snapshot_file(), placed)


def tls_files(directory: Path, cert: str = "node.pem", key: str = "node-key.pem"):
    return str(directory / cert), str(directory / key), str(directory / "ca.pem")
