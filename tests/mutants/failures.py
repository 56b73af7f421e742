"""Tells a check that has noticed a mutant from an error that any broken code would cause.

This is also a pytest plugin. With `--first-failure FILE`, it writes the first failure there.
"""

import json
import re
from pathlib import Path

import pytest
import trio

from tests.simulation.checkers import Violation

_SIMULATED_CRASH = re.compile(r"\bat [\d.]+ s: (?!AssertionError)([A-Z]\w+: .*)")
"""A simulator of whole daemons reports any exception like a violation, with its class in front."""
_FAULTY_CODE = re.compile(
    r"\b(?:Attribute|Import|ModuleNotFound|Name|Syntax|Type|UnboundLocal)Error[:(].*"
)


def crash_in_text(text: str) -> str:
    """Return an exception that was caught on the way, and only shows in a message or a log."""
    if found := _SIMULATED_CRASH.search(text):
        return found[1]
    return found[0] if (found := _FAULTY_CODE.search(text)) else ""


def crash_in(error: BaseException) -> str:
    """Describe the exception that is no failed check, or return "" if `error` has none."""
    if isinstance(error, BaseExceptionGroup):
        causes = (each for each in error.exceptions if not isinstance(each, trio.Cancelled))
        return next(filter(None, map(crash_in, causes)), "")
    if isinstance(error, AssertionError | Violation):
        return crash_in_text(str(error))
    # pytest-timeout ends a test with the same exception as `pytest.raises` does.
    if isinstance(error, pytest.fail.Exception) and not str(error).startswith("Timeout"):
        return crash_in_text(str(error))
    return f"{type(error).__name__}: {error}"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--first-failure", type=Path, help="where to write the test and its crash")


def pytest_exception_interact(
    node: pytest.Item | pytest.Collector, call: pytest.CallInfo, report: pytest.TestReport
) -> None:
    path = node.config.getoption("--first-failure")
    if path.exists():
        return
    assert call.excinfo
    crash = crash_in(call.excinfo.value) or crash_in_text(report.capstdout + report.capstderr)
    if call.when != "call":
        crash = f"in {call.when}: {crash or call.excinfo.exconly()}"
    path.write_text(json.dumps([node.nodeid, " ".join(crash.split())]))
