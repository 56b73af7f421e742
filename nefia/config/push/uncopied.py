"""Finds the files that a service's command lines name, and that a push does not copy.

Suppose that a service runs `python /opt/app/importer.py`, without `files:`. The operator edits the
script on one server and pushes. Nothing in the bundle has changed, so the next failover would run
the old code. The servers therefore compare such files during the check of a push, and also the
Python modules in a service's `directory`. The push is refused if code differs.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Any

from nefia.base.search_path import SearchPath
from nefia.config.files.sets import BYTECODE
from nefia.config.push.plan import PushPlan
from nefia.config.schema.services import ServiceConfig
from nefia.config.validation.programs import CODE_KEYS, programs_run_by

DIGEST_BYTES = 16
ELF = b"\x7fELF"
MAX_COMPARED_BYTES = 16 * 1024 * 1024
"""Of a larger file, only the size and this much of its beginning are compared."""
MAX_DIRECTORIES = 500
MAX_MODULES = 2000
"""Only this many directories and modules below a service's `directory` are compared."""
OF_DISTRIBUTION = ("/usr", "/bin", "/sbin", "/lib")
"""The distribution's programs differ whenever one server is upgraded before the others."""
OF_OPERATOR = ("/usr/local", "/usr/src")
OF_MACHINE = ("/run", "/var/cache", "/var/lib", "/var/log", "/dev", "/proc", "/sys")
"""The places of data, logs, pid files and flags, which are meant to differ."""
OPTION = re.compile(r"^-[^=]*=")
"""What precedes the path in an argument such as `--config=/opt/app/app.conf`."""


def digests(plan: PushPlan, salt: bytes, *, looks_in_path: bool = True) -> dict[str, str]:
    """Return a salted digest of each such file that this node can read, by its path. Blocks.

    A member of 0.9.0 does not look in the PATH, so it would seem to lack what is found there.
    """
    found = {}
    for service in plan.services():
        for path in _named_paths(service, looks_in_path):
            if _is_copied(plan, path) or not _should_be_equal(path):
                continue
            if digest := _digest(path, salt):
                found[str(path)] = digest
        directory = service.get("directory")
        if directory and (digest := _digest_of_modules(plan, directory, salt)):
            found[f"{os.path.normpath(directory)}/"] = digest
    return found


def differing(servers: Collection[Mapping[str, str]]) -> list[str]:
    """Return the paths that are not the same in the `digests` of all servers.

    A directory, whose path ends with a slash, counts only where it is, since it may be a volume
    that only the leader has mounted.
    """
    found = []
    for path in sorted({path for server in servers for path in server}):
        versions = {server.get(path) for server in servers}
        if path.endswith("/"):
            versions.discard(None)
        if len(versions) > 1:
            found.append(path)
    return found


def code_among(paths: Collection[str], services: Iterable[ServiceConfig]) -> list[str]:
    """Return those of the `differing` paths that the services run. The rest may be their data.

    A compiled program does not count, since the servers may have different architectures.
    """
    programs = (each for service in services for each in programs_run_by(service))
    scripts = {os.path.normpath(it.path() or "") for it in programs if it.key in CODE_KEYS}
    return [it for it in paths if it.endswith("/") or (it in scripts and not _is_compiled(it))]


def _is_compiled(path: str) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        return file.read(len(ELF)) == ELF
    return False


def _named_paths(service: dict[str, Any], looks_in_path: bool) -> Iterator[Path]:
    """Yield each word of a service's command lines that may be a path."""
    directory = Path(service.get("directory") or "")
    variables = service.get("env")
    search = SearchPath.of(variables if isinstance(variables, dict) else {})
    for key in CODE_KEYS:
        line = service.get(key)
        arguments = [*map(str, line)] if isinstance(line, list) else []
        of_scripts = [word for each in arguments for word in each.split()]  # As after `sh -c`.
        for word in dict.fromkeys(arguments + of_scripts):
            path = directory / OPTION.sub("", word)
            if path.is_absolute():
                yield Path(os.path.normpath(path))
            if looks_in_path and "/" not in word and (program := search.find(word)):
                yield Path(os.path.normpath(program))


def _is_copied(plan: PushPlan, path: Path) -> bool:
    """The command itself names what it leaves out of the configuration directory."""
    tops = [
        plan.directory,
        *plan.files,
        *(Path(top) for each in plan.file_sets for top in each.paths),
    ]
    real = Path(os.path.realpath(path))
    return any(real.is_relative_to(os.path.realpath(top)) for top in tops)


def _should_be_equal(path: Path) -> bool:
    if path.name == "nefia":  # Each installation's launcher names its own environment.
        return False
    real = Path(os.path.realpath(path))
    if any(map(real.is_relative_to, OF_OPERATOR)):
        return True
    return not any(map(real.is_relative_to, OF_DISTRIBUTION + OF_MACHINE))


def _digest_of_modules(plan: PushPlan, directory: str, salt: bytes) -> str:
    """Return one digest of the uncopied modules, or "" if there is none.

    Other files are left out, since they may be the program's own data.
    """
    modules = islice(_modules_below(directory), MAX_MODULES)
    listing = [(str(it), _digest(it, salt)) for it in modules if not _is_copied(plan, it)]
    if not listing:
        return ""
    return blake2b(repr(listing).encode(), digest_size=DIGEST_BYTES).hexdigest()


def _modules_below(directory: str) -> Iterator[Path]:
    """Yield the Python modules in order, from packages, but not from a virtual environment."""
    for parent, directories, files in islice(os.walk(directory), MAX_DIRECTORIES):
        if "pyvenv.cfg" in files:
            directories.clear()
            continue
        # `os.walk` goes on with the names that are left in this list.
        directories[:] = sorted(it for it in directories if it.isidentifier() and it != BYTECODE)
        yield from (Path(parent, name) for name in sorted(files) if name.endswith(".py"))


def _digest(path: Path, salt: bytes) -> str:
    """Return the digest of a regular file, or "" if there is none that can be read."""
    try:
        if not path.is_file():
            return ""
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            content = file.read(MAX_COMPARED_BYTES)
    except OSError:
        return ""
    return blake2b(b"%s %d %s" % (salt, size, content), digest_size=DIGEST_BYTES).hexdigest()
