"""The relations between the services of one configuration. It is pure, and needs no disk.

Suppose that nefia.yaml lists these services:

    vip         an address
    litestream  restores a database in /var/lib/shop, and declares that directory
    shop        declares /var/lib/shop too, and has `files: [/opt/shop]`
    jobs        a worker with `directory: /opt/shop`

* `jobs` *uses* the files of `shop`, so a change of /opt/shop restarts both.
* All three *need* `vip`, `shop` needs `litestream`, and `jobs` needs `shop`. A service does not
  start while one that it needs cannot (`services.start_order`). With `requires`, it needs exactly
  the services that it names. Otherwise it needs each earlier service that prepares the machine, and
  each earlier one with which it shares files or data.
* `shop` *restarts with* `litestream`, which is its *provider*: it needs that service, and they
  share a data directory (`services.dependents`). A worker is nobody's provider.

The daemon asks in its event loop, where a comparison of all pairs of 128 services would cost it the
lease. So each relation is worked out once, from an index of the paths.
"""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import cast

from attrs import frozen

from nefia.config.files.users import ListedFiles, lineage
from nefia.config.kinds import kind_of
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.services import ServiceConfig

MAX_REMEMBERED = 8
"""How many graphs `graph_of` keeps. A push has the old and the new configuration in use at once."""


def graph_of(services: Iterable[ServiceBase]) -> ServiceGraph:
    """Return the graph of these services. The same objects get the same graph again."""
    return _remembered(_ByIdentity(tuple(services)))


class ServiceGraph:
    """Says which services use which files, need each other, and restart together.

    Only systemd knows whether a unit has `Type=oneshot`, with which it prepares the machine like a
    hook. A caller that knows such units passes the names of their services as `oneshots`.
    """

    def __init__(self, services: Sequence[ServiceBase]) -> None:
        in_order = sorted(services, key=lambda each: not each.is_vital)
        self._services = {each.name: each for each in in_order}
        """In the order of their starts, in which a service that is not vital comes last."""
        self._listed = ListedFiles(services)

    # Files.

    def files_used_by(self, service: ServiceBase) -> list[str]:
        """Return the paths of `files:` after whose change a service must restart.

        The service need not be in the graph. It may be one that a reload has replaced.
        """
        return self._listed.used_by(service)

    def using(self, paths: Iterable[str]) -> set[str]:
        """Return the services that use one of these files or directories."""
        tops = {top for path in paths for top in lineage(path)}
        return {name for name, used in self._files.items() if not tops.isdisjoint(used)}

    @cached_property
    def _files(self) -> dict[str, list[str]]:
        """The paths that each service uses, in their normal form."""
        return {
            name: [lineage(path)[0] for path in self.files_used_by(service)]
            for name, service in self._services.items()
        }

    # Starts.

    def needs(self, name: str, earlier: str, oneshots: Container[str] = ()) -> bool:
        """Return whether a service needs an earlier one directly."""
        service = self._services.get(name)
        if service is not None and service.requires is not None:
            return earlier in service.requires
        return earlier in oneshots or earlier in self._preparing or earlier in self._sharing[name]

    def needing(self, names: Iterable[str], oneshots: Container[str] = ()) -> set[str]:
        """Return the other services that need one of these, even if only through further ones."""
        return self._following(names, lambda name, earlier: self.needs(name, earlier, oneshots))

    @cached_property
    def _preparing(self) -> set[str]:
        services = cast(Mapping[str, ServiceConfig], self._services)
        return {name for name, service in services.items() if kind_of(service).prepares_machine}

    @cached_property
    def _sharing(self) -> defaultdict[str, set[str]]:
        """For each service, those with which it shares files or data."""
        return _overlaps({name: [*it, *self._places[name]] for name, it in self._files.items()})

    # Restarts.

    @cached_property
    def providers(self) -> Mapping[str, Sequence[str]]:
        """The providers of each service that has any, in the order of their starts."""
        sharing = _overlaps(self._places)
        found: dict[str, list[str]] = {}
        candidates: list[str] = []
        for name, service in self._services.items():
            for earlier in candidates:
                is_allowed = service.requires is None or earlier in service.requires
                if is_allowed and earlier in sharing[name]:
                    found.setdefault(name, []).append(earlier)
            if self._places[name] and not service.is_worker:
                candidates.append(name)
        return found

    def restarting_with(self, names: Iterable[str]) -> set[str]:
        """Return the other services that stop and start again if one of these does."""
        return self._following(names, lambda name, earlier: earlier in self.providers.get(name, ()))

    @cached_property
    def _places(self) -> dict[str, list[str]]:
        """The data directories of each service. A volume is left out, since each Compose project
        has its own of the same name."""
        return {
            name: [lineage(place)[0] for place in service.declared.places if place.startswith("/")]
            for name, service in self._services.items()
        }

    def _following(self, names: Iterable[str], follows: Callable[[str, str], bool]) -> set[str]:
        """Return the services that a chain of `follows(later, earlier)` connects to `names`."""
        given = set(names)
        reached: list[str] = []
        for name in self._services:
            if name in given or any(follows(name, earlier) for earlier in reached):
                reached.append(name)
        return set(reached) - given


def _overlaps(paths_by_name: Mapping[str, Iterable[str]]) -> defaultdict[str, set[str]]:
    """Return for each name those that have one of its paths, or a path above or below one."""
    names_by_path: defaultdict[str, list[str]] = defaultdict(list)
    for name, paths in paths_by_name.items():
        for path in paths:
            names_by_path[path].append(name)
    groups = {path: frozenset(names) for path, names in names_by_path.items()}
    # Thousands of paths may have the same few groups of services.
    pairs = {
        (group, groups[top])
        for path, group in groups.items()
        for top in lineage(path)
        if top in groups
    }
    found: defaultdict[str, set[str]] = defaultdict(set)
    for below, above in pairs:
        for name in below:
            found[name] |= above
        for name in above:
            found[name] |= below
    return found


@frozen(eq=False)
class _ByIdentity:
    """A key of the cache. Equality will not do, since two services are equal whatever their
    `requires`."""

    services: tuple[ServiceBase, ...]

    def __hash__(self) -> int:
        return hash(tuple(map(id, self.services)))

    def __eq__(self, other: object) -> bool:
        assert isinstance(other, _ByIdentity)
        return [*map(id, self.services)] == [*map(id, other.services)]


@lru_cache(MAX_REMEMBERED)
def _remembered(key: _ByIdentity) -> ServiceGraph:
    return ServiceGraph(key.services)
