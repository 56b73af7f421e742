"""Finds out which tests reach which statements, and runs a list of tests within their CPU time.

A probe before each statement of a copy costs far less than a tracer such as coverage.py, which
would slow down all of Trio too. What only a child process reaches is not seen.

This is also a pytest plugin. `--record-reach FILE` runs the tests that the file lacks, and adds a
line for each. `--limits FILE` runs the tests that the file names, in its order.
"""

import ast
import json
import resource
import signal
import sys
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from attrs import frozen

PROBE = "_reached_statements"
START_CPU_SECONDS = 120
"""The limit for importing and collecting."""
MAX_BYTES = 2 * 1024**3
"""A mutant may fill the memory or a file without end."""


@frozen
class Reach:
    """What a test did on the unchanged code."""

    test: str
    has_passed: bool
    cpu_seconds: float
    statements: frozenset[int]

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]


def read(path: Path) -> list[Reach]:
    lines = path.read_text().splitlines() if path.exists() else []
    return [Reach(*fields, frozenset(reached)) for *fields, reached in map(json.loads, lines)]


def numbered(file: str, source: str, module: ast.Module) -> dict[ast.stmt, int]:
    """Number the statements within functions, outer ones first.

    A number is a checksum of the file's and the function's names and the statement's first line, so
    it outlasts edits elsewhere.
    """
    lines = source.splitlines()
    numbers = {}
    for function in ast.walk(module):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            for node in ast.walk(function):
                if isinstance(node, ast.stmt) and node is not function and not _is_text(node):
                    name = f"{file} {function.name} {lines[node.lineno - 1].strip()}"
                    numbers[node] = zlib.crc32(name.encode())
    return numbers


def _is_text(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def statements_at(file: str, source: str, line: int) -> set[int]:
    """Return the statement on this line, or all of the file if the line runs at its import."""
    numbers = numbered(file, source, ast.parse(source))
    if runs_at_import(source, line):
        return set(numbers.values())
    around = [node for node in numbers if node.lineno <= line <= node.end_lineno]
    return {numbers[around[-1]]}


def runs_at_import(source: str, line: int) -> bool:
    module = ast.parse(source)
    in_functions = numbered("", source, module)
    is_in_function = any(node.lineno <= line <= node.end_lineno for node in in_functions)
    return not is_in_function or _is_in_decorator(module, line)


def _is_in_decorator(module: ast.Module, line: int) -> bool:
    """A decorator runs only once, so its probes credit whichever test imports the file first."""
    functions = [each for each in module.body if isinstance(each, ast.FunctionDef)]
    used = (each for function in functions for each in function.decorator_list)
    names = {ast.unparse(each).partition("(")[0] for each in used}
    return any(it.name in names and it.lineno <= line <= it.end_lineno for it in functions)


def with_probes(file: str, source: str) -> str:
    module = ast.parse(source)
    numbers = numbered(file, source, module)

    class Inserter(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
            self.generic_visit(node)
            if node not in numbers:
                return node
            return [*ast.parse(f"{PROBE}.add({numbers[node]})").body, node]

    Inserter().visit(module)
    # Only the docstring and the import from __future__ have to come first.
    start = sum(getattr(node, "module", "") == "__future__" for node in module.body)
    start += ast.get_docstring(module) is not None
    module.body[start:start] = ast.parse(f"{PROBE} = set()").body
    return ast.unparse(module)


def _take_reached() -> list[int]:
    reached = []
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "nefia" and (probe := vars(module).get(PROBE)):
            reached += probe
            probe.clear()
    return reached


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._outcomes: set[str] = set()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        known = {each.test for each in read(self._path)}
        items[:] = [item for item in items if item.nodeid not in known]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._outcomes.add(report.outcome)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        self._outcomes.clear()
        began = _cpu_seconds()
        result = yield
        seconds = round(_cpu_seconds() - began, 4)
        line = json.dumps([item.nodeid, self._outcomes == {"passed"}, seconds, _take_reached()])
        with self._path.open("a") as file:
            file.write(f"{line}\n")
        return result


def _cpu_seconds() -> float:
    return time.process_time() + children_cpu_seconds()


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class _Limiter:
    """SIGPROF ends the process when a test has used its CPU time, however busy the machine is."""

    def __init__(self, path: Path) -> None:
        self._limits: dict[str, float] = json.loads(path.read_text())
        signal.setitimer(signal.ITIMER_PROF, START_CPU_SECONDS)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        by_id = {item.nodeid: item for item in items}
        items[:] = [by_id[test] for test in self._limits if test in by_id]

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        _limit_memory()
        signal.setitimer(signal.ITIMER_PROF, self._limits[nodeid])

    def pytest_runtest_logfinish(self) -> None:
        signal.setitimer(signal.ITIMER_PROF, 0)


def _limit(kind: int, size_bytes: int) -> None:
    resource.setrlimit(kind, (size_bytes, resource.getrlimit(kind)[1]))


def _limit_memory() -> None:
    """Allow `MAX_BYTES` besides the memory that is only reserved so far.

    An ended thread keeps its stack of 8 MiB until its object is collected. The tests of the storage
    reserve several GiB that way, and under a fixed limit they would fail without any mutant.
    """
    pages = Path("/proc/self/statm").read_text().split()
    resident_pages = int(pages[1])
    data_pages = int(pages[5])
    reserved_bytes = max(0, data_pages - resident_pages) * resource.getpagesize()
    _limit(resource.RLIMIT_DATA, MAX_BYTES + reserved_bytes)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-reach", type=Path, help="where to add what each test reaches")
    parser.addoption("--limits", type=Path, help="the tests to run, with the CPU seconds of each")


@pytest.hookimpl(tryfirst=True)  # before conftest.py imports the mutant
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    # A test that needs a larger file has to fail in the recording too, so that it is left out.
    _limit(resource.RLIMIT_FSIZE, MAX_BYTES)
    options = early_config.known_args_namespace
    if options.record_reach:
        early_config.pluginmanager.register(_Recorder(options.record_reach))
    if options.limits:
        _limit_memory()
        early_config.pluginmanager.register(_Limiter(options.limits))
