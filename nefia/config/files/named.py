"""Completes a service's own files with those that these files name."""

from pathlib import Path
from typing import cast

from nefia.config.kinds import kind_of
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.service_files import is_own


def with_named_files(service: ServiceBase, config: Config | None = None) -> ServiceBase:
    """Return the service with all of its `own_files`, such as a project's `env_file`. Blocks.

    With a `config`, that node's own files are left out, since they are never copied.
    """
    complete = kind_of(cast(ServiceConfig, service)).with_named_files
    if complete is None:
        return service
    return complete(lambda path: config is None or not is_own(config, Path(path)))
