"""Checks that the places of the services' data contradict neither each other nor other keys."""

from __future__ import annotations

from collections.abc import Iterator
from os.path import isabs
from pathlib import PurePath

from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding


def check_data(config: Config) -> Iterator[Finding]:
    """`config.files.data` finds the overlaps with `files:` that only the disk shows."""
    with_role = next((each.name for each in config.services if each.can_run_is_role), "")
    copied = [(each.name, path) for each in config.services for path in each.files]
    keys: dict[str, str] = {}
    for number, service in enumerate(config.services):
        if service.declared.data and with_role:
            yield Finding(
                (f"services[{number}].data",),
                f"keeps the services on one node, while they follow the role of {with_role}; "
                "use shared_data, or remove can_run_is_role",
            )
        for key, names in service.declared._asdict().items():
            where = (f"services[{number}].{key}",)
            for path in filter(isabs, filter(None, names)):
                if keys.setdefault(path, key) != key:
                    yield Finding(where, f"{path} is also in {keys[path]}; use one of the two keys")
                if key == "accept_local_data":
                    continue
                for owner, listed in copied:
                    if _overlap(path, listed):
                        yield Finding(
                            where,
                            f"{path} overlaps {listed} in the files: of {owner}, which a push "
                            "overwrites; keep the data and the code in separate directories",
                        )


def _overlap(one: str, other: str) -> bool:
    return PurePath(one).is_relative_to(other) or PurePath(other).is_relative_to(one)
