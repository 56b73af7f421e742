"""Checks the keys in which the services say where their data is."""

from collections.abc import Iterator, Sequence
from os.path import isabs
from pathlib import PurePath

from nefia.config.schema.data import DATA_KEYS
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding


def check_data(config: Config) -> Iterator[Finding]:
    """Find the places that contradict each other or other keys.

    `config.files.data` finds the overlaps with `files:` that only the disk shows.
    """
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


def no_data_key(
    number: int, service: ServiceBase, likely: Sequence[str], caution: str = ""
) -> Finding:
    """Return the finding for a service that is not confined, and has none of the three keys.

    `likely` are the places that look like its data. The empty key is only described, since people
    paste whatever ends an error.
    """
    sentences = [f"is missing, so a failover would start {service.name} without its data"]
    if likely:
        sentences.append(f"That seems to be in {', '.join(likely)}")
    sentences.append(
        "Name each place of its data in data, in shared_data if all machines mount it, or in "
        "accept_local_data if it may be lost (docs/guides/data.md)"
    )
    sentences.append(caution)
    sentences.append("A program that stores nothing takes an empty accept_local_data")
    keys = tuple(f"services[{number}].{key}" for key in DATA_KEYS)
    return Finding(keys, ". ".join(filter(None, sentences)))


def _overlap(one: str, other: str) -> bool:
    return PurePath(one).is_relative_to(other) or PurePath(other).is_relative_to(one)
