"""Finds what only the operator can judge, and has to before an upgrade from 0.9.0.

`config check` cannot refuse these, since 0.9.0 has no key that would settle them. So `upgrade.sh`
and `scripts/install` look for `MARK` in its output, and stop until they get `--yes`.
"""

from __future__ import annotations

from collections.abc import Iterator

from nefia.api.remarks.confinement import DataNotDeclared, UnitDataNotDeclared
from nefia.config import carried_over
from nefia.config.kinds import missing_keys
from nefia.config.schema.top_level import Config
from nefia.config.validation.services import gained_groups

MARK = "Before the upgrade:"


def steps_before_upgrade(config: Config) -> list[str]:
    """Return a marked sentence for each step, or none once the cluster is upgraded. Blocks."""
    if carried_over.read(config) is not None:
        return []
    return [f"{MARK} {each}" for each in (*_moving_data(config), *gained_groups(config))]


def _moving_data(config: Config) -> Iterator[str]:
    for each in missing_keys(config.services) if config.cluster.enabled else ():
        if isinstance(each, DataNotDeclared | UnitDataNotDeclared):
            yield (
                f"{each.service} will move to another machine, and its files will not. If it keeps "
                "data on the leader, stop it (docs/operate/upgrading.md#a-service-with-local-data)."
            )
