"""Finds the directories behind a service's `data` and `shared_data`."""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress

from attrs import frozen

from nefia.base.errors import InvalidConfiguration
from nefia.config.kinds import kind_of
from nefia.config.schema.services import ServiceConfig


@frozen
class Place:
    """A directory whose content the service must find again at each start."""

    path: str
    is_shared: bool


def has_places(service: ServiceConfig) -> bool:
    return bool(service.declared.data or service.declared.shared_data)


def places_of(services: Iterable[ServiceConfig], *, creates: bool = False) -> list[Place]:
    """Blocks. `creates` makes a project's missing volumes. Raises InvalidConfiguration."""
    found = (
        Place(path, is_shared=name in service.declared.shared_data)
        for service in services
        for name in (*service.declared.data, *service.declared.shared_data)
        if (path := kind_of(service).data_directory(name, creates))
    )
    return list(dict.fromkeys(found))


def places_by_service(
    services: Iterable[ServiceConfig], *, creates: bool = False
) -> dict[str, list[Place]]:
    """Do as `places_of`, for each service of a kind that has those keys."""
    return {it.name: places_of([it], creates=creates) for it in services if it.may_declare_data}


def local_directories(service: ServiceConfig) -> list[str]:
    """Return the directories in `accept_local_data`. Blocks. Raises InvalidConfiguration."""
    directory_of = kind_of(service).data_directory
    return [path for it in service.declared.accept_local_data if (path := directory_of(it, False))]


def local_data_of(services: Iterable[ServiceConfig]) -> dict[str, list[str]]:
    """Return the `local_directories` of each service that has any, as far as they are known."""
    found = {}
    for each in services:
        with suppress(InvalidConfiguration):  # Its start asks again.
            found[each.name] = local_directories(each)
    return {name: paths for name, paths in found.items() if paths}


def layout_of(places: Mapping[str, Iterable[Place]]) -> dict[str, list[str]]:
    return {name: [each.path for each in its] for name, its in places.items()}


def token_file(token: str) -> str:
    """Return the name of the file that marks a share (`services.data.directories`)."""
    return f".nefia-{token}"


def is_token_file(name: str) -> bool:
    return re.fullmatch(r"\.nefia-[0-9a-f]{32}", name) is not None
