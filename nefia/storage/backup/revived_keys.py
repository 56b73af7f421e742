"""Finds the secrets that a restore brings back, and the signs that one was replaced since.

Suppose that a key was stolen and replaced after the backup was made. A restore would put the stolen
key back in force, so the operator has to be told. The signs have only two sources: the backup's
replicated state, which may be newer than its files, and what is left on this machine.
"""

import re
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from attrs import frozen

from nefia.base.errors import NefiaError
from nefia.base.secret_files import UnusableFile, clean_pem, read_file
from nefia.config.parsing.reader import parse_text, yaml_text
from nefia.config.report import Report
from nefia.config.schema.compose import dot_env
from nefia.config.service_files import MAX_FILE_BYTES
from nefia.state.records import Statement
from nefia.storage.backup.archive import ArchivedFile, Backup
from nefia.storage.snapshot.backup import Summary, opened
from nefia.tls import ca_rotation
from nefia.tls.certificates import parse_certificates, private_key
from nefia.tls.invitation import fingerprint_of
from nefia.tls.keystore import CA_KEY, OPERATOR_KEY, OPERATOR_PIN
from nefia.tls.own_ca import key_of

_KEY = re.compile(rb"PRIVATE KEY-----|^\s*(Private|Preshared)Key\s*=", re.MULTILINE | re.IGNORECASE)
"""Matches a key in PEM or in a tunnel's file, which is a secret whatever the file's mode."""


@frozen
class RevivedKey:
    """A file with a key or another secret, which is restored as the backup has it."""

    file: Path
    replaced: str | None
    """Why it seems to have been replaced since, or None if that is unknown."""
    env: tuple[str, ...] = ()
    """For nefia.yaml, the variables of the services' `env`, each as SERVICE.NAME."""

    def __str__(self) -> str:
        return f"{self.file} (env: {' '.join(self.env)})" if self.env else str(self.file)


def revived_keys(
    backup: Backup, summary: Summary, written: Mapping[Path, ArchivedFile]
) -> list[RevivedKey]:
    """Return the secrets among the files that are about to be `written`, and in the file sets."""
    _, _, ca = _tls_paths(backup)
    secrets = _secret_files(backup, written) | _secrets_in_file_sets(backup)

    def signs(path: Path) -> Iterator[str]:
        pin = path.with_name(OPERATOR_PIN)
        if path.name == CA_KEY:
            yield from _signs_of_new_ca(backup, summary, secrets[path], ca)
        elif path.name == OPERATOR_KEY and pin in written and _differs(pin, written[pin].content):
            yield f"{pin} on this machine pins another key"
        if _differs(path, secrets[path]):
            yield "this machine has another version of it"

    return [*(RevivedKey(path, next(signs(path), None)) for path in secrets), *_env(backup)]


def _tls_paths(backup: Backup) -> list[Path]:
    """Return the paths of the node's certificate, its key and the CA's certificate."""
    return [Path(each) for each in backup.manifest.tls_files or ("", "", "")]


def _secret_files(backup: Backup, written: Mapping[Path, ArchivedFile]) -> dict[Path, bytes]:
    cert, key, ca = _tls_paths(backup)
    public = {Path(backup.manifest.config), ca}
    if cert != key:  # One file may hold both.
        public.add(cert)
    secrets = {}
    for path, file in written.items():
        is_from_backup = file == backup.files.get(path)
        if not is_from_backup or path in public or path.name == OPERATOR_PIN:
            continue
        is_private = not file.mode & stat.S_IROTH
        is_program = file.mode & stat.S_IXUSR
        if (is_private and not is_program) or _KEY.search(file.content):
            secrets[path] = file.content
    return secrets


def _secrets_in_file_sets(backup: Backup) -> dict[Path, bytes]:
    env_files = {each.followed(path) for each in backup.file_sets for path in _env_files(backup)}
    public = [each.public_entries() for each in backup.file_sets]
    return {
        Path(path): bytes(entry.content)
        for each, readable in zip(backup.file_sets, public, strict=True)
        for path, entry in each.entries.items()
        if entry.kind == "file"
        if path in env_files or path not in readable or _KEY.search(bytes(entry.content))
    }


def _env_files(backup: Backup) -> list[str]:
    """Return the services' environment files, which are secret whatever their mode."""
    path = Path(backup.manifest.config)
    with suppress(ValueError, NefiaError):
        services = parse_text(yaml_text(backup.files[path].content), Report(path)).get(
            "services", ()
        )
        files = [service["env_file"] for service in services if service.get("env_file")]
        return files + [dot_env(service["file"]) for service in services if service.get("file")]
    return []


def _env(backup: Backup) -> Iterator[RevivedKey]:
    """Yield nefia.yaml if it has `env` values, which all count as secrets."""
    path = Path(backup.manifest.config)
    if saved := _variables(path, backup.files[path].content):
        local = _variables(path, _local_bytes(path) or b"")
        other = [name for name, value in saved.items() if local.get(name, value) != value]
        why = f"this machine has another value of {', '.join(other)}" if other else None
        yield RevivedKey(path, why, tuple(saved))


def _variables(path: Path, content: bytes) -> dict[str, str]:
    with suppress(ValueError, NefiaError):
        return {
            f"{service.get('name')}.{name}": value
            for service in parse_text(yaml_text(content), Report(path)).get("services", ())
            for name, value in service.get("env", ())
        }
    return {}


def _signs_of_new_ca(backup: Backup, summary: Summary, key: bytes, ca: Path) -> Iterator[str]:
    with suppress(ValueError, NefiaError):
        fingerprint = fingerprint_of(private_key(key).public_key())
        if fingerprint in _replaced_cas(backup, summary):
            yield "nefia cert rotate-ca was already replacing it when the backup was made"
        if _local(ca.with_name(ca_rotation.RETIRED_CA_KEY)) == clean_pem(key):
            yield "nefia cert rotate-ca has retired it on this machine"
        if (pem := _local(ca)) and fingerprint not in map(key_of, parse_certificates(pem)):
            yield f"{ca} on this machine trusts another CA"


def _replaced_cas(backup: Backup, summary: Summary) -> list[str]:
    if any(each.kind == "statement" and each.count for each in summary.info.kinds):
        with opened(backup.snapshot) as (_, records):
            for _, record in records:
                if isinstance(record, Statement) and record.kind == ca_rotation.KIND:
                    return ca_rotation.RotationPlan.decode(record.body).replaces
    return []


def _differs(path: Path, content: bytes) -> bool:
    return _local(path) not in (None, clean_pem(content))


def _local(path: Path) -> bytes | None:
    """Return this machine's file, cleaned so that it compares equal however it was saved."""
    content = _local_bytes(path)
    return content and clean_pem(content)


def _local_bytes(path: Path) -> bytes | None:
    with suppress(OSError, UnusableFile):
        if path.is_file():  # The backup chooses the path, and a pipe would block.
            return read_file(path, MAX_FILE_BYTES)
    return None
