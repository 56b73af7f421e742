"""The keys of `kind: systemd`: a systemd unit that only the leader runs."""

import re
from collections.abc import Container
from typing import Self

from attrs import evolve, field, frozen

from nefia.base.text import InvalidValue
from nefia.config.schema.data import WithData
from nefia.config.schema.grants import keys_key, queues_key
from nefia.config.schema.keys import BOOLEAN, Kind, Scalar, described, duration, setting, shown
from nefia.config.schema.service_base import (
    LONGEST,
    LONGEST_SECONDS,
    SHORTEST,
    finishes_jobs_key,
    kind_of,
)

DROP_IN_NAME = "zz-nefia.conf"
"""Drop-ins apply in the order of their names, and a later one could reset ExecCondition=."""
SCHEDULED_JOBS = "docs/guides/scheduled-jobs.md"
MAX_UNIT_CHARACTERS = 200
"""systemd allows 255, but the name also becomes part of the name of the fencing unit."""

# systemd.unit(5), "Description".
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9:_.\\-]*(@[A-Za-z0-9:_.\\-]+)?")
_OTHER_TYPES = re.compile(r".*\.(socket|target|path|mount|automount|swap|device|slice|scope)")
_OWN = re.compile(r"nefia(-guard|-fence-.*|-stop-again-.*)?\.service")


def full_unit_name(unit: str) -> str:
    """As for systemctl, `nginx` means `nginx.service`."""
    return unit.removesuffix(".service") + ".service"


def _unit(raw: Scalar) -> str:
    """Return the unit's full name."""
    if not isinstance(raw, str) or len(raw) > MAX_UNIT_CHARACTERS or not _NAME.fullmatch(raw):
        raise InvalidValue(f'{shown(raw)} is not a unit\'s name; write one such as "nginx.service"')
    if raw.endswith(".timer"):
        raise InvalidValue(
            f"{shown(raw)} is a timer, and neither it nor its job can be a service; to run a job "
            f"on one machine only, follow {SCHEDULED_JOBS}"
        )
    if _OTHER_TYPES.fullmatch(raw):
        raise InvalidValue(f"{shown(raw)} is not a service unit; write the .service that it starts")
    name = full_unit_name(raw)
    if name.endswith("@.service"):
        raise InvalidValue(
            f'{shown(raw)} is a template; write an instance, such as "app@a.service"'
        )
    if _OWN.fullmatch(name):
        raise InvalidValue(f"{shown(raw)} is nefia's own unit; write the one that it should run")
    return name


@frozen(kw_only=True)
class SystemdConfig(WithData):
    """A systemd service that can start only on the leader, and is killed when the lease ends."""

    kind: str = kind_of("systemd")
    unit: str = field(
        metadata=described(
            Kind("unit name", _unit), None, "The service unit, such as `nginx.service`."
        )
    )
    reload: bool = field(
        default=False,
        eq=False,  # A change of this key is no reason to restart the unit.
        metadata=described(
            BOOLEAN,
            False,
            "Apply changed `files` with the unit's `ExecReload=`, instead of restarting it. A push "
            "then [does not test the start](../guides/files.md#reload-instead-of-restart) that a "
            "failover needs.",
        ),
    )
    start_timeout: float = setting(
        duration(SHORTEST, LONGEST),
        "10s",
        "The start has failed if the unit is not ready after this long. Without the key, "
        "`systemctl start` first has [the unit's own time](../guides/systemd-units.md"
        "#slow-starts-and-stops), up to 10m, and the default is for the health check.",
    )
    stop_timeout: float = setting(
        duration(SHORTEST, LONGEST),
        "10s",
        "How long a planned stop may take before the remaining processes are killed. Without the "
        "key, `systemctl stop` has the unit's own time, up to 10m. With `finishes_jobs`, the "
        "default is 10m.",
    )
    finishes_jobs: bool = finishes_jobs_key()
    queues: tuple[str, ...] = queues_key()
    keys: tuple[str, ...] = keys_key()

    def with_own_limits(self, written: Container[str]) -> Self:
        # systemd's limits are not copied, since each applies to several phases in turn, and a
        # program such as MariaDB extends them while it works.
        return evolve(
            self,
            own_start_seconds=0.0 if "start_timeout" in written else LONGEST_SECONDS,
            own_stop_seconds=0.0 if "stop_timeout" in written else LONGEST_SECONDS,
        )

    @property
    def may_store(self) -> bool:
        return True  # Nothing confines it to what it declares.

    @property
    def is_worker(self) -> bool:
        return self.finishes_jobs

    @property
    def units(self) -> tuple[str, ...]:
        return (self.unit,)
