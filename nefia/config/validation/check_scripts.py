"""Finds checks and scripts that cannot do their job, as often after a move from keepalived.

With keepalived, a check script often forces a failover by running `systemctl stop keepalived`.
nefia looks only at the script's exit status, so that line would move nothing.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from nefia.api.remarks.hooks import CheckStopsKeepalived, ScriptLeavesFence
from nefia.api.remarks.remark import MachineFault
from nefia.base.scripts import head_of, why_not_startable
from nefia.base.secret_files import text_lines
from nefia.config.environment import search_path
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.programs import programs_run_by

KEYS = ("can_run", "check", "ready")
MAX_SCRIPT_BYTES = 64 * 1024

_STOPS_KEEPALIVED = re.compile(
    r"""\bsystemctl\b[^;&|]*\b(stop|kill|disable)\b[^;&|]*\bkeepalived
    |\bkeepalived(\.service)?["']?\s+stop\b
    |\b(killall|pkill|kill)\s+(?!-0\b)[^;&|>]*\bkeepalived
    |\bkeepalived\b[^;&]*\|\s*xargs\s+kill\b""",
    re.VERBOSE,
)
_RUNS_SYSTEMD_RUN = re.compile(r"(?<![\w.-])systemd-run\s")


def warnings(config: Config) -> Iterator[str]:
    """Name each check that cannot be started. Such a check fails, which status shows."""
    for service in config.services if config.cluster.may_lead else ():
        for key in KEYS:
            argv = getattr(service, key, ())
            if argv and (why := why_not_startable(argv[0], search_path(service, key))):
                yield f"{key} of {service.name} can never pass: {argv[0]} cannot be started: {why}."


def script_faults(services: Iterable[ServiceConfig]) -> Iterator[MachineFault]:
    """Yield a fault for each line that stops keepalived, or that leaves the fence. Blocks."""
    for service in services:
        for key in (key for key in KEYS if getattr(service, key, ())):
            command = ("in its command", " ".join(getattr(service, key)))
            for place, line in (command, *_script_lines(service, key)):
                if _STOPS_KEEPALIVED.search(line):
                    yield CheckStopsKeepalived(service.name, key, place)
        if getattr(service, "run", ()) and not getattr(service, "accept_unfenced", False):
            for place, line in _script_lines(service, "run"):
                if _RUNS_SYSTEMD_RUN.search(line):
                    yield ScriptLeavesFence(service.name, place)


def _script_lines(service: ServiceConfig, key: str) -> Iterator[tuple[str, str]]:
    """Yield the location and the text, without a comment, of each line of a command's scripts."""
    found = (program.path() for program in programs_run_by(service) if program.key == key)
    for path in map(Path, dict.fromkeys(filter(None, found))):
        if (content := head_of(path, MAX_SCRIPT_BYTES)).startswith(b"\x7fELF"):
            continue
        for number, line in enumerate(text_lines(content), 1):
            yield f"at {path}:{number}", re.sub(r"(^|\s)#.*", "", line)
