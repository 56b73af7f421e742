"""Works out which services a version changes, since its trial is about those alone."""

from collections.abc import Iterator
from typing import Any, Self

from attrs import evolve, frozen

from nefia.config.files.body import Body, is_large
from nefia.config.files.contents import Content
from nefia.config.files.sets import Entry, contents_of, differing, entries_of
from nefia.config.files.users import lineage
from nefia.config.loader import services_in_text
from nefia.config.parsing.services_block import same
from nefia.config.push.bundle import digest_of
from nefia.config.push.plan import PushPlan
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.service_files import files_in_keys, named_paths
from nefia.config.service_graph import graph_of


@frozen
class Outline:
    """The services of a plan and the digests of their files, which is small enough to keep."""

    sections: dict[str, Any]
    """The settings of each service, by its name."""
    files: dict[str, bytes]
    entries: dict[str, Entry]
    """Those of `files:`, without their contents. Only they can be deleted by a push."""

    @classmethod
    def of(cls, plan: PushPlan) -> Self:
        sections = {str(it.get("name")): it for it in plan.services() if isinstance(it, dict)}
        files = {str(path): digest_of(file.content) for path, file in plan.files.items()}
        sets = plan.file_sets if is_large(plan.file_sets) else Body(plan.file_sets).described_sets()
        entries = entries_of(sets)
        return cls(sections, files, entries)

    def changed_by(self, config: Config, plan: PushPlan) -> set[str]:
        """Return the services that `plan` adds, changes or removes. Raises NefiaError."""
        new = self.of(plan)
        names = self.sections.keys() | new.sections.keys()
        changed = {it for it in names if not same(self.sections.get(it), new.sections.get(it))}
        paths = {path for path, _ in new.files.items() - self.files.items()}
        paths.update(differing(self.entries, new.entries))
        services = services_in_text(config, plan.text)
        changed |= graph_of(services).using(paths)
        changed_and_above = {top for path in paths for top in lineage(path)}
        for service in services:
            if not changed_and_above.isdisjoint(_paths_of(config, plan, service)):
                changed.add(service.name)
        return changed


@frozen
class Code:
    """What a service's `migrate` runs: its command and the service's files, without variables."""

    service: str
    command: list[Any]
    tops: frozenset[str]
    """The files and directories that the service uses."""
    env_files: frozenset[str]
    files: dict[str, Content]

    @classmethod
    def of(cls, config: Config, plan: PushPlan, name: str) -> Self:
        """Raises NefiaError."""
        services = services_in_text(config, plan.text)
        service = next(each for each in services if each.name == name)
        tops = {*graph_of(services).files_used_by(service), *_paths_of(config, plan, service)}
        env_files = {it.followed(path) for it in plan.file_sets for path in plan.env_files()}
        code = cls(name, _migrate_of(plan, name), frozenset(tops), frozenset(env_files), {})
        return evolve(code, files=dict(code._files_in(plan)))

    def is_in(self, plan: PushPlan) -> bool:
        if _migrate_of(plan, self.service) != self.command:
            return False
        found = set()
        for path, content in self._files_in(plan):
            if self.files.get(path) != content:
                return False
            found.add(path)
        return len(found) == len(self.files)

    def _files_in(self, plan: PushPlan) -> Iterator[tuple[str, Content]]:
        contents = contents_of(plan.file_sets)
        contents |= {str(path): file.content for path, file in plan.files.items()}
        below = tuple(top.removesuffix("/") + "/" for top in self.tops)
        for path, content in contents.items():
            if (path in self.tops or path.startswith(below)) and path not in self.env_files:
                yield path, content


def _migrate_of(plan: PushPlan, name: str) -> list[Any]:
    sections = (it for it in plan.services() if isinstance(it, dict) and it.get("name") == name)
    section = next(sections, {})
    return [section.get("migrate"), section.get("directory")]


def _paths_of(config: Config, plan: PushPlan, service: ServiceConfig) -> Iterator[str]:
    yield from map(str, files_in_keys([service]))
    yield from map(str, named_paths(evolve(config, services=(service,))))
    yield from (path for it in plan.file_sets if it.service == service.name for path in it.paths)
