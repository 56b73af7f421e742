"""Reads what systemd says of units: their command lines, and the files that they consist of."""

import math
import os
import re
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from nefia.base.search_path import SearchPath
from nefia.config.schema.systemd import DROP_IN_NAME
from nefia.config.scripts import code_of

ASK_SECONDS = 5.0
DROP_INS = Path("/etc/systemd/system")
BOOTED = Path("/run/systemd/system")
"""It exists if the machine runs systemd: sd_booted(3)."""
STARTED = Path("/run/systemd/units")
"""systemd keeps a link there for each unit that runs."""
RELOADED = Path("/run/systemd")
"""Each `daemon-reload` makes the generators' directories in it again."""
KEPT_SECONDS = 300
STARTING_KEYS = ("ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost", "ExecReload")
"""The commands that a unit runs on the leader, as opposed to those of its stop."""
GATING = ("UnitFileState", "ActiveState", "DropInPaths")
"""The properties that `runs_ungated` reads."""
_EXEC_KEYS = (*STARTING_KEYS, "ExecStop", "ExecStopPost")
_FILE_KEYS = ("FragmentPath", "SourcePath", "DropInPaths", "EnvironmentFiles")
_PLACES = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
"""The PATH that systemd gives to a unit."""
_SECONDS_PER = {
    "us": 1e-6,
    "ms": 1e-3,
    "s": 1,
    "min": 60,
    "h": 3600,
    "d": 86_400,
    "w": 604_800,
    "month": 2_629_800,
    "y": 31_557_600,
}
"""The units of a time span that systemd prints: systemd.time(7)."""

Shown: TypeAlias = dict[str, str]
"""The properties of one unit, by name, as `systemctl show` prints them."""

_recent: dict[tuple[str, ...], tuple[object, list[Shown]]] = {}
"""The last answer to each question of `show_recent`, after the stamps under which it holds."""


def parse_shown(output: str, names: Sequence[str]) -> list[Shown]:
    """Return these properties of each unit. The lines of one property are joined."""
    found = []
    for paragraph in output.split("\n\n"):
        shown = dict.fromkeys(names, "")
        for name, _, value in (line.partition("=") for line in paragraph.splitlines()):
            if name in shown:
                shown[name] += value
        found.append(shown)
    return found


def show(pattern: str, *names: str) -> list[Shown]:
    """Return properties of the units that match, or nothing if systemd does not answer. Blocks."""
    if not BOOTED.is_dir():
        return []
    # Without --all, a pattern matches only the active units.
    argv = ("systemctl", "show", "--all", f"--property={','.join(names)}", "--", pattern)
    try:
        done = subprocess.run(argv, capture_output=True, timeout=ASK_SECONDS, check=True)
    except OSError, subprocess.SubprocessError:
        return []
    return parse_shown(os.fsdecode(done.stdout), names)


def show_recent(pattern: str, *names: str) -> list[Shown]:
    """Like `show`, for a check that repeats. Blocks.

    The answer is kept until a unit is started, stopped, enabled, disabled or reloaded, and at most
    for `KEPT_SECONDS`. systemd reads the files of a unit that is not in use for each question, so
    an edit of the named unit counts too.
    """
    edited = (DROP_INS / pattern, *map(Path, drop_ins_of(pattern)))
    stamps: list[object] = [int(time.monotonic() / KEPT_SECONDS)]
    for path in (STARTED, RELOADED, *sorted(DROP_INS.glob("*.wants")), *edited):
        with suppress(OSError):
            stamps.append((path, path.stat().st_mtime_ns))
    question = (pattern, *names)
    kept_under, answer = _recent.get(question, (None, []))
    if kept_under != stamps or not answer:
        answer = show(pattern, *names)
        _recent[question] = stamps, answer
    return answer


def words(value: str) -> list[str]:
    """Split a list of units or paths. systemctl quotes a name that has a backslash."""
    return [word.strip('"').replace("\\\\", "\\") for word in value.split()]


def command_lines(value: str) -> list[str]:
    """Return the lines of a property such as ExecStart=. systemctl has dropped their quotes."""
    return re.findall(r"argv\[\]=(.*?)(?: ; ignore_errors=| \}$)", value)


def stop_timeout_of(shown: Mapping[str, str]) -> float:
    """Return a unit's TimeoutStopSec= in seconds. systemd prints it like `1min 30s`."""
    span = shown["TimeoutStopUSec"]
    if span == "infinity":
        return math.inf
    parts = re.findall(r"([\d.]+)([a-z]+)", span)
    return sum(float(number) * _SECONDS_PER.get(unit, 0) for number, unit in parts)


def own_stop_limit(unit: str) -> float:
    """Return a unit's TimeoutStopSec=, or 0 if this machine lacks the unit. Blocks."""
    found = show(unit, "LoadState", "TimeoutStopUSec")
    return next((stop_timeout_of(each) for each in found if each["LoadState"] == "loaded"), 0.0)


def search_path(shown: Shown) -> SearchPath:
    return SearchPath(_PLACES, shown["WorkingDirectory"].lstrip("!-"))


def runs_ungated(shown: Shown) -> bool:
    """Return whether a unit runs on this machine whoever leads, now or after a boot."""
    runs = shown["UnitFileState"] == "enabled" or shown["ActiveState"] == "active"
    return runs and DROP_IN_NAME not in shown["DropInPaths"]


def drop_ins_of(unit: str) -> list[str]:
    """Return the operator's drop-ins in the place where `systemctl edit` puts them. Blocks."""
    found = (DROP_INS / f"{unit}.d").glob("*.conf")
    return sorted(str(path) for path in found if path.name != DROP_IN_NAME)


def files_of(unit: str) -> Iterator[str]:
    """Yield a unit's file, drop-ins, environment files and scripts, and the files that its command
    lines name, as in `influxd -config /etc/influxdb/influxdb.conf`. Some may not exist. Blocks.
    """
    for shown in show_recent(unit, *_FILE_KEYS, *_EXEC_KEYS, "WorkingDirectory"):
        # These two are there even if systemd has yet to read them.
        yield str(DROP_INS / unit)
        yield from drop_ins_of(unit)
        yield from (it for it in words(shown["DropInPaths"]) if Path(it).name != DROP_IN_NAME)
        yield from filter(None, (shown["FragmentPath"], shown["SourcePath"]))
        yield from re.findall(r"(/.*?) \(ignore_errors=\w+\)", shown["EnvironmentFiles"])
        for key in _EXEC_KEYS:
            for line in command_lines(shown[key]):
                yield from code_of(line, search_path(shown))
                named = (word.rpartition("=")[2] for word in line.split()[1:])
                yield from (it for it in named if os.path.isabs(it) and os.path.isfile(it))
