"""Finds checks and scripts that cannot do their job, as often after a move from keepalived.

With keepalived, a check script often forces a failover by running `systemctl stop keepalived`.
nefia looks only at the script's exit status, so that line would move nothing.
"""

import re
from collections.abc import Iterable, Iterator

from nefia.api.remarks.hooks import CheckStopsKeepalived
from nefia.api.remarks.remark import MachineFault
from nefia.base.scripts import why_not_startable
from nefia.config.environment import search_path
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.scripts import scripts_of

KEYS = ("can_run", "check", "ready")

_STOPS_KEEPALIVED = re.compile(
    r"""\bsystemctl\b[^;&|]*\b(stop|kill|disable)\b[^;&|]*\bkeepalived
    |\bkeepalived(\.service)?["']?\s+stop\b
    |\b(killall|pkill|kill)\s+(?!-0\b)[^;&|>]*\bkeepalived
    |\bkeepalived\b[^;&]*\|\s*xargs\s+kill\b""",
    re.VERBOSE,
)


def warnings(config: Config) -> Iterator[str]:
    """Name each check that cannot be started. Such a check fails, which status shows."""
    for service in config.services if config.cluster.may_lead else ():
        for key in KEYS:
            argv = getattr(service, key, ())
            if argv and (why := why_not_startable(argv[0], search_path(service, key))):
                yield f"{key} of {service.name} can never pass: {argv[0]} cannot be started: {why}."


def script_faults(services: Iterable[ServiceConfig]) -> Iterator[MachineFault]:
    """Yield a fault for each line of a check that stops keepalived. Blocks."""
    for service in services:
        for key in (key for key in KEYS if getattr(service, key, ())):
            command = " ".join(getattr(service, key))
            scripts = scripts_of(command, search_path(service, key))
            lines = (each for script in scripts for each in script.lines())
            for place, line in (("in its command", command), *lines):
                if _STOPS_KEEPALIVED.search(line):
                    yield CheckStopsKeepalived(service.name, key, place)
