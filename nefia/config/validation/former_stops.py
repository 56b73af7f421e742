"""Asks for `stop_timeout` before an upgrade, since the upgrade's own stop is still 0.10.0's.

0.10.0 kills a unit after 10 s and a project after a minute, whatever they ask for themselves.
"""

from collections.abc import Iterator, Mapping

from attrs import fields

from nefia.base.text import format_duration
from nefia.config.kinds import kind_of
from nefia.config.schema.data import WithData
from nefia.config.schema.service_base import LONGEST
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding

_SAVE_FIRST = (
    "That push still has the old limit, so first keep the program's clients away and let it save, "
    "as with redis-cli save"
)


def check_stops(in_force: Mapping[str, float], config: Config) -> Iterator[Finding]:
    """`in_force` has each service's limit in the running daemon, if that is 0.10.0. Blocks."""
    for number, service in enumerate(config.services) if config.cluster.may_lead else ():
        if message := _why_killed(service, in_force.get(service.name)):
            yield Finding((f"services[{number}].stop_timeout",), message)


def _why_killed(service: ServiceConfig, in_force: float | None) -> str:
    own_limit = kind_of(service).own_stop_limit
    has_data = bool(service.declared.data or service.declared.shared_data)
    if own_limit is None or service.is_worker:
        return ""
    if not has_data and isinstance(service, WithData) and service.has_data_key:
        return ""
    former = fields(type(service)).stop_timeout.default
    kills = f"the upgrade's stop would kill {service.name} after {format_duration(former)}"
    if not service.own_stop_seconds:  # The key is written.
        is_unpushed = in_force == former < service.stop_timeout
        return f"is not in force, so {kills}. Push it. {_SAVE_FIRST}" if is_unpushed else ""
    if own_limit() <= former:
        return ""
    when = "" if has_data else " if it gets data or shared_data, and push both at once"
    return (
        f"is missing, so {kills}, although it asks for more time to save. Write stop_timeout: "
        f"{LONGEST}{when or ', and push'}. {_SAVE_FIRST}. If it loads its data slowly, raise "
        "start_timeout too"
    )
