"""Checks that only root can change the files that determine what root's daemon runs."""

import os
from collections.abc import Iterator
from pathlib import Path

from nefia.config.environment import with_usable_env_file
from nefia.config.kinds import kind_of
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding
from nefia.config.validation.programs import programs_run_by
from nefia.config.validation.root_only import why_not_root_only

CREATED_BY_DAEMON = ("state_dir", "cluster.data_dir")


def check_ownership(config: Config) -> Iterator[Finding]:
    """Find files through which another user could choose what root runs."""
    for key, path in trusted_paths(config):
        if why := why_not_root_only(path, is_made_by_us=key in CREATED_BY_DAEMON):
            if key.endswith(".PATH"):
                why += ", or give the service a user"
            elif not path.is_absolute() and key.endswith(".run"):
                why = (
                    f"{path} is relative, so nefia cannot check who owns it; write an absolute "
                    "path, or give the service a directory and use no cd"
                )
            yield Finding((key,), f"{why}: anyone who can change it can run commands as root")
    for place in os.get_exec_path() if config.services else ():
        if why := why_not_root_only(Path(place)):
            message = f"{why}: it is in the PATH, where root's commands are looked up"
            yield Finding(("services",), message)


def trusted_paths(config: Config) -> Iterator[tuple[str, Path]]:
    """Yield each path that determines what root runs, with its key. nefia.yaml has the key ""."""
    if config.path is not None:
        yield "", config.path.absolute()
    yield "state_dir", config.state_dir.absolute()
    yield "cluster.data_dir", config.data_dir.absolute()
    if config.cluster.tls_enabled and config.cluster.tls_ca_file:
        # Anyone who adds a CA can become the leader, and so make the other nodes run commands.
        yield "cluster.tls_ca_file", config.cluster.tls_ca_file.absolute()
    for number, service in enumerate(config.services):
        for name, path in (*kind_of(service).script_files.items(), *_run_as_root(service)):
            yield f"services[{number}].{name}", path
        for name, paths in kind_of(service).root_only_files.items():
            yield from ((f"services[{number}].{name}", path) for path in paths)


def _run_as_root(service: ServiceConfig) -> Iterator[tuple[str, Path]]:
    """Yield what decides which programs a service runs as root."""
    user, _ = service.account
    if user not in (None, "root"):
        return
    if directory := service.directory_for("run"):
        yield "directory", Path(directory)
    if service.environment_file:
        yield "env_file", Path(service.environment_file)
    programs = [*programs_run_by(service)]
    for program in programs:
        # A missing program can appear later only in the PATH, which is checked too.
        if path := program.path():
            yield program.key, Path(path)
    if "PATH" in dict(with_usable_env_file(service).env):
        # Whoever can write to one of these directories can put a program in front of another.
        searches = [each.search for each in programs]
        places = [each.located(place or ".") for each in searches for place in each.places]
        yield from (("env.PATH", Path(place)) for place in dict.fromkeys(places))
