"""Runs the scenarios of `scenarios/` on Debian machines with this checkout. It needs root.

python -m tests.trials.machines [NAME ...] [--release NAME]
"""

from __future__ import annotations

import argparse
import pkgutil
import sys
import traceback
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

from tests.lab.machines.images import image_of_checkout, scratch
from tests.trials import scenarios
from tests.trials.hub import Hub


def all_scenarios() -> dict[str, Callable[[Hub], None]]:
    """Return the functions in each module's `SCENARIOS`, by the name `module.function`."""
    return {
        f"{module.name}.{scenario.__name__}": scenario
        for module in pkgutil.iter_modules(scenarios.__path__)
        for scenario in import_module(f"{scenarios.__name__}.{module.name}").SCENARIOS
    }


def named(name: str) -> dict[str, Callable[[Hub], None]]:
    """Return the scenario of this name, or those of this module."""
    known = all_scenarios()
    return {each: known[each] for each in known if name in (each, each.partition(".")[0])}


def passes(scenario: Callable[[Hub], None], image: Path) -> bool:
    try:
        with scratch() as directory, Hub(directory, image) as hub:
            scenario(hub)
    except Exception:
        traceback.print_exc()
        return False
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.machines")
    parser.add_argument("names", nargs="*", metavar="NAME", help="MODULE or MODULE.FUNCTION")
    parser.add_argument("--release", default="bookworm", help="Debian's (default bookworm)")
    options = parser.parse_args()
    chosen, failed = {}, []
    for name in options.names or all_scenarios():
        if not named(name):
            parser.error(f"no such scenario: {name}; there are {', '.join(all_scenarios())}")
        chosen |= named(name)
    with scratch() as directory:
        image = image_of_checkout(options.release, directory)
        for name, scenario in chosen.items():
            print(f"== {name}", flush=True)
            if not passes(scenario, image):
                failed.append(name)
    print(f"Failed: {', '.join(failed)}" if failed else f"Passed: {', '.join(chosen)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
