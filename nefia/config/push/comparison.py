"""Compares a pushed version with the kept ones, service by service, for the rule of its trial.

The cluster's state knows with which version each service has passed, but not what a version holds:
a digest of a service's files would let a witness test guessed passwords. So the daemon that pushes
looks at the bundles, and tells the state in numbers of versions (`ServiceChange`).
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from nefia.base.errors import NefiaError
from nefia.config.loader import services_in_text
from nefia.config.push.history import KEPT_VERSIONS, History
from nefia.config.push.installation import stored_plan
from nefia.config.push.outline import Code, Outline
from nefia.config.push.plan import PushPlan
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.service_graph import graph_of
from nefia.state.records import ServiceChange

KEYS_OF_NEEDS = (
    "kind",
    "requires",
    "data",
    "shared_data",
    "address",
    "interface",
    "can_run",
    "can_run_tcp",
    "can_run_http",
    "can_run_is_role",
)
"""The keys that decide what a service waits for before its start."""


class KeptVersions:
    """The pushed versions that this node has, each read at most once. The methods block."""

    def __init__(self, config: Config, history: History, up_to: int) -> None:
        self._config = config
        self._history = history
        pushed = (kept for name, kept in history.by_name().items() if name.isdecimal())
        self._kept = {each.number: each for each in pushed if 0 < each.number <= up_to}
        self._plans: dict[int, PushPlan | None] = {}

    def plan(self, version: int) -> PushPlan | None:
        if version not in self._plans:
            self._plans[version] = self._read(version)
        return self._plans[version]

    def _read(self, version: int) -> PushPlan | None:
        with suppress(NefiaError):
            if kept := self._kept.get(version):
                return stored_plan(self._config, self._history, kept.version)
        return None

    def differing(self, version: int, plan: PushPlan) -> set[str] | None:
        """Return the services in which `plan` differs from a version, or None without a copy."""
        old = self.plan(version)
        return Outline.of(old).changed_by(self._config, plan) if old else None

    def same_as(self, plan: PushPlan, passed_with: Mapping[str, int]) -> dict[str, int]:
        """Return those of `passed_with` that `plan` has exactly as they are in that version."""
        differing = {it: self.differing(it, plan) for it in set(passed_with.values())}
        return {
            name: version
            for name, version in passed_with.items()
            if (changed := differing[version]) is not None and name not in changed
        }

    def changes(
        self,
        names: Iterable[str],
        plan: PushPlan,
        before: PushPlan | None,
        same_as: Mapping[str, int],
    ) -> tuple[ServiceChange, ...]:
        """Describe the change of each of these services from `before` to `plan`."""
        old = _sections(before)
        new = _sections(plan)
        return tuple(
            ServiceChange(
                name,
                same_as=same_as.get(name, 0),
                has_new_needs=_needs(old.get(name, {})) != _needs(new.get(name, {})),
            )
            for name in names
        )

    def with_same_code(self, plan: PushPlan, names: Collection[str]) -> dict[str, tuple[int, ...]]:
        """Return the versions in which each of these services has the `migrate` of `plan`."""
        codes = {
            name: Code.of(self._config, plan, name)
            for name, section in _sections(plan).items()
            if name in names and section.get("migrate")
        }
        found: dict[str, tuple[int, ...]] = dict.fromkeys(codes, ())
        for version in sorted(self._kept)[-KEPT_VERSIONS:] if codes else ():
            # Ten plans of a large application would not fit into a small machine at once.
            if old := self._plans.get(version) or self._read(version):
                for name, code in codes.items():
                    if code.is_in(old):
                        found[name] += (version,)
        return found

    def dependants(self, names: Collection[str], *plans: PushPlan | None) -> set[str]:
        """Return the other services that need one of these or restart with one, in any plan."""
        found: set[str] = set()
        for plan in filter(None, plans):
            services: Collection[ServiceConfig] = ()
            with suppress(NefiaError):  # An earlier release may have accepted a kept version.
                services = services_in_text(self._config, plan.text)
            graph = graph_of(services)
            found |= graph.needing(names) | graph.restarting_with(names)
        return found - set(names)


def _sections(plan: PushPlan | None) -> dict[str, Mapping[str, object]]:
    sections = plan.services() if plan else ()
    return {str(each.get("name")): each for each in sections if isinstance(each, dict)}


def _needs(section: Mapping[str, object]) -> list[object]:
    return [section.get(key) for key in KEYS_OF_NEEDS]
