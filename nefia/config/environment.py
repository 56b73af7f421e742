"""Works out the variables that a service's commands get, and where their programs are found."""

from collections.abc import Mapping
from contextlib import suppress

from nefia.base.env_file import parse_env_file, read_env_file
from nefia.base.search_path import SearchPath
from nefia.base.secret_files import UnusableFile
from nefia.config.schema.service_base import SET_BY_NEFIA, ServiceBase
from nefia.config.variables import unexpanded


def with_env_file[S: ServiceBase](service: S, pushed: Mapping[str, bytes] | None = None) -> S:
    """Return the service with the variables of its `env_file` in its `env`, whose own ones win.

    `pushed` has the contents, by path, of files that are about to replace those on the disk.
    Blocks. Raises UnusableFile, whose text names the file or the key.
    """
    path = service.environment_file
    if path is None:
        return service
    try:
        found = parse_env_file(pushed[path]) if pushed and path in pushed else read_env_file(path)
        if reserved := sorted(found.keys() & SET_BY_NEFIA):
            raise UnusableFile(f"sets {reserved[0]}, which is set by nefia; take that line out")
    except UnusableFile as error:
        raise UnusableFile(f"{path}, the env_file of {service.name}, {error}") from None
    for key, message in unexpanded(service, found):
        raise UnusableFile(f"{key} of {service.name} {message}")
    return service.with_file_variables(found)


def with_usable_env_file[S: ServiceBase](service: S) -> S:
    """Like `with_env_file`, but ignore a faulty file. `missing_programs` reports it."""
    with suppress(UnusableFile):
        return with_env_file(service)
    return service


def search_path(service: ServiceBase, key: str) -> SearchPath:
    """Return where the programs of the command under `key`, such as `run`, are found. Blocks."""
    return SearchPath.of(dict(with_usable_env_file(service).env), service.directory_for(key))
