"""Break a client's path in each of the ways in `rows.py`, and see whether somebody is told.

    python -m tests.trials.paths [ROW ...] [--list]

It needs root, and takes about two minutes for each row.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from nefia.api.remarks import kind_of
from tests.trials.paths import more_rows  # noqa: F401 (importing it adds its rows)
from tests.trials.paths.office import SERVERS, Office
from tests.trials.paths.rows import ROWS, Row
from tests.waiting import until

RECENT_SECONDS = 4.0
"""Each client has finished a question to each target within this time."""
ALERT_SECONDS = 60.0
"""The time limit from a warning in status to its message in the chat."""


def outcome(office: Office, row: Row) -> str:
    """Return what has come of a fault that has just begun. Raises AssertionError."""
    began = time.monotonic()
    while (waited := time.monotonic() - began) < row.seconds:
        warnings = office.warnings()
        is_expected = row.warns in warnings and row.says in warnings[row.warns]
        if is_expected or (warnings and not row.warns):
            said = warnings[row.warns] if is_expected else "; ".join(warnings.values())
            alert = await_alert(office, {row.warns} if is_expected else set(warnings))
            return f"status warns after {waited:.0f} s, and {alert}: {said}"
        time.sleep(0.5)
    gets_through = office.gets_through(time.monotonic() - RECENT_SECONDS)
    clients = "the clients get answers" if gets_through else "the clients get no answers"
    assert not row.warns, f"{clients}, and the expected warning is not among {office.warnings()}"
    assert gets_through, "the clients get no answers, and status does not warn"
    return "new connections get answers"


def await_alert(office: Office, codes: set[str]) -> str:
    """Wait until the chat has been told of one of these warnings. Raises AssertionError.

    A warning that follows from another condition is told as that condition.
    """
    codes = codes | {cause for code in codes for cause in kind_of(code).follows_from}
    began = time.monotonic()
    told = until(lambda: codes & office.alerted(), f"the chat is told of {codes}", ALERT_SECONDS)
    return f"the chat is told of {', '.join(sorted(told))} {time.monotonic() - began:.0f} s later"


def failed_step(office: Office) -> tuple[str, str]:
    """Return the first step of `nefia tunnel test` that fails, with its detail, or two ""."""
    leader = office.cluster.wait_leader()
    node = next(each for each in office.nodes if each.daemon is not leader)
    argv = node.daemon.argv("tunnel", "test", "ann", f"{SERVERS[0]}:80", "-o", "json")
    done = subprocess.run((*node.prefix, *argv), capture_output=True, text=True, timeout=120)
    assert done.returncode in (0, 1), f"tunnel test has not run: {done.stdout}{done.stderr}"
    failed = (each for each in json.loads(done.stdout)["steps"] if each["result"] == "failed")
    return next(((each["step"], each["detail"]) for each in failed), ("", ""))


def attempt(row: Row, directory: Path) -> str:
    with Office(directory, gateway=row.gateway) as office:
        term = office.leader.daemon.status()["term"]
        fault = row.fault(office)
        next(fault)
        found = outcome(office, row)
        step, detail = failed_step(office)
        assert step == row.step, f"{found}; but tunnel test says {step or 'ok'}: {detail}"
        next(fault, None)
        office.await_health()
        assert not row.stays or office.leader.daemon.status()["term"] == term, "the hub has moved"
        return f"{found} | {step or 'passes'}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW")
    parser.add_argument("--list", action="store_true")
    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; see --list")
    if options.list:
        print("\n".join(ROWS))
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    names, failed = options.rows or [*ROWS], 0
    print("| kind | fault | result | tunnel test |\n|---|---|---|---|")
    for name in names:
        with tempfile.TemporaryDirectory() as directory:
            try:
                result = attempt(ROWS[name], Path(directory))
            except AssertionError as error:
                result = f"FAILED: {error} |"
                failed += 1
        print(f"| {ROWS[name].kind} | {name.replace('_', ' ')} | {result} |", flush=True)
    print(f"{len(names) - failed} of {len(names)} rows have passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
