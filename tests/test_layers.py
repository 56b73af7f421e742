"""The architecture as a test: layers, purity, injected time and cheap imports."""

import ast
import functools
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests import ROOT
from tests.source_modules import HUB, MODULES, tree_of, within

pytestmark = pytest.mark.slow


LAYERS = {
    "nefia": 0,  # the version
    "nefia.base": 1,
    "nefia.api": 2,
    "nefia.linux": 2,
    "nefia.raft": 2,
    "nefia.state": 3,
    "nefia.config": 4,
    "nefia.tls": 4,
    "nefia.client": 5,
    "nefia.guard": 5,
    "nefia.storage": 5,
    "nefia.net": 5,
    "nefia.diagnosis": 6,
    "nefia.node": 6,
    "nefia.services": 7,
    "nefia.admin": 8,
    "nefia.provisioning": 8,
    "nefia.hub": 9,
    "nefia.alerts": 9,
    "nefia.features": 10,
    "nefia.daemon": 10,
    "nefia.portal": 10,
    "nefia.errors": 11,  # public module paths, which nefia itself does not import
    "nefia.logs": 11,
    "nefia.testing": 11,
    "nefia.cli": 11,
    "nefia.__main__": 11,
}
"""A module imports only from its own layer or a lower one."""

PURE_IMPORTS = {
    "nefia.raft": frozenset(
        {
            "__future__",
            "attrs",
            "bisect",
            "collections",
            "collections.abc",
            "enum",
            "functools",
            "math",
            "operator",
            "typing",
            "random.Random",
            "itertools",
            "heapq",
        }
    ),
    "nefia.state": frozenset(
        {
            "__future__",
            "attrs",
            "base64",
            "functools.partial",
            "weakref",  # Only for a machine's references to itself, which live as long as it does.
            "bisect",
            "cattrs.Converter",
            "contextlib",
            "collections",
            "collections.abc",
            "enum",
            "functools.cache",
            "functools.lru_cache",
            "hashlib",
            "heapq",
            "ipaddress",
            "json",
            "json.encoder",
            "itertools",
            "math",
            "msgspec",
            "msgspec.structs",
            "operator",
            "re",
            "sortedcontainers",
            "string",
            "sys.intern",
            "types.NoneType",
            "types.UnionType",
            "typing",
        }
    ),
    **{
        f"nefia.guard.{module}": frozenset(
            {
                "__future__",
                "attrs",
                "collections",
                "collections.abc",
                "enum",
                "itertools",
                "math",
                "typing",
            }
        )
        for module in ("state_machine", "lifecycle", "plan", "stop_budget", "syncs")
    },
}
"""The modules that the pure packages may import besides nefia. There is no clock, file, socket,
logger or event loop. Of `random` only the class is allowed, since its functions share one hidden
generator."""

ON_INJECTED_TIME = (
    "nefia.net",
    "nefia.storage",
    "nefia.node",
    "nefia.services",
    "nefia.provisioning",
    "nefia.hub",
    "nefia.alerts",
)
WITHOUT_A_NODE = "nefia.storage.recovery"
"""Recovery runs while no daemon does, so it may use the machine's own clock."""
TRIO_TIME = frozenset(
    {"current_time", "sleep", "sleep_until", "move_on_at", "move_on_after", "fail_at", "fail_after"}
)

LATE_IMPORTS = (
    "nefia.cli.config.staging",
    "nefia.cli.dev",
    "nefia.cli.guard",
    "nefia.cli.mcp.commands",
    "nefia.cli.mcp.models",
    "nefia.cli.mcp.reports",
    "nefia.cli.mcp.server",
    "nefia.cli.mcp.tools",
    "nefia.cli.cert.rotation",
    "nefia.cli.snapshot.key_changes",
)
"""Commands that do more than ask a daemon import these only when they run."""
CLI_IMPORTS = ("nefia.client.admin_client", "nefia.config", "nefia.base.errors", "nefia.base.text")
WITH_LAZY_CODE = ("nefia.cli", "nefia.config")
"""These may call what they import lazily. The daemon reads its configuration in a thread."""
SLOW_IMPORTS = frozenset(
    {
        "trio",
        "cattrs",
        "structlog",
        "msgpack",
        "cryptography",
        "OpenSSL",
        "mcp",
        "pydantic",
        "rich",
        "dns",
    }
)
OPENSSL_PACKAGES = frozenset({"cryptography", "OpenSSL"})
OPENSSL_WRAPPER = "nefia.tls.openssl"


def package_of(module: str) -> str:
    return ".".join(module.split(".")[:2])


def layer_of(module: str) -> int:
    return LAYERS[package_of(module)]


@functools.cache
def imported(tree: ast.AST) -> tuple[str, ...]:
    """Return the full names of all imports, including nested ones, such as "random.Random"."""
    return tuple(find_imports(tree))


def find_imports(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=names):
                yield from (name.name for name in names)
            case ast.ImportFrom(module=str(module), names=names, level=0):
                yield from (f"{module}.{name.name}" for name in names)
            case ast.Call(func=ast.Name(id="import_module"), args=[ast.Constant(value=str(name))]):
                yield from [name] if name.startswith("nefia.") else []
            case ast.ImportFrom():
                pytest.fail("relative imports hide which layer they reach")


def module_of(name: str) -> str | None:
    """Return the module of nefia that an import of `name` reaches, or None outside nefia."""
    if name in MODULES:
        return name
    parent = name.rpartition(".")[0]
    return parent if parent in MODULES else None


def upward_imports(module: str, tree: ast.AST) -> list[str]:
    reached = {other for name in imported(tree) if (other := module_of(name))}
    return sorted(other for other in reached if layer_of(other) > layer_of(module))


def import_cycle(graph: dict[str, set[str]]) -> list[str]:
    try:
        graphlib.TopologicalSorter({name: graph[name] - {name} for name in graph}).prepare()
    except graphlib.CycleError as error:
        return error.args[1]
    return []


def import_graph() -> dict[str, set[str]]:
    """Lazy imports, and those inside functions, count too. The public names do not."""
    graph = {
        module: {other for name in imported(tree_of(path)) if (other := module_of(name))}
        for module, path in MODULES.items()
    }
    return graph | {"nefia": set()}


def lazy_names(tree: ast.Module) -> set[str]:
    lazy = (node for node in tree.body if getattr(node, "is_lazy", False))
    return {name.asname or name.name.partition(".")[0] for node in lazy for name in node.names}


def names_in(nodes: Iterable[ast.AST]) -> set[str]:
    return {each.id for node in nodes for each in ast.walk(node) if isinstance(each, ast.Name)}


def names_outside_annotations(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Name):
        yield node.id
    annotations = (getattr(node, "annotation", None), getattr(node, "returns", None))
    for child in ast.iter_child_nodes(node):
        if child not in annotations:
            yield from names_outside_annotations(child)


def lazy_names_in_code(tree: ast.Module) -> set[str]:
    """Return the lazy names that code uses, unless a function imports them by a plain statement."""
    imports = (node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom))
    plain = {name.name for node in imports if not node.is_lazy for name in node.names}
    return (lazy_names(tree) - plain) & {*names_outside_annotations(tree)}


def lazy_names_of_fields(tree: ast.Module) -> set[str]:
    """Return the lazy names that a class may load when it reads its annotations, as attrs does."""
    if "__future__.annotations" in imported(tree):
        return set()
    classes = (node for node in ast.walk(tree) if isinstance(node, ast.ClassDef))
    fields = (each for node in classes for each in node.body if isinstance(each, ast.AnnAssign))
    return lazy_names(tree) & names_in(each.annotation for each in fields)


def impurities(tree: ast.AST, allowed: Iterable[str]) -> list[str]:
    return sorted(
        name
        for name in imported(tree)
        if not name.startswith("nefia.")
        and name not in allowed
        and name.rpartition(".")[0] not in allowed
    )


def uses_of_trio_time(tree: ast.AST) -> list[str]:
    names = {name.removeprefix("trio.") for name in imported(tree) if name.startswith("trio.")}
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id="trio"), attr=attribute):
                names.add(attribute)
    return sorted(names & TRIO_TIME)


def test_imports_go_down() -> None:
    found = {module: upward_imports(module, tree_of(path)) for module, path in MODULES.items()}
    del found["nefia"]  # It lists the public names, and imports none before its use.
    assert {module: names for module, names in found.items() if names} == {}


def test_only_the_list_of_features_reaches_into_the_hub() -> None:
    def is_hub(module: str) -> bool:
        return any(within(module, package) for package in HUB)

    graph = import_graph()
    reaching = [each for each in graph if not is_hub(each) and any(map(is_hub, graph[each]))]
    assert reaching == ["nefia.features"]


def test_modules_have_no_import_cycle() -> None:
    graph = import_graph()
    # The parts of the Raft core name their owners, only in type annotations.
    for module in graph:
        if within(module, "nefia.raft"):
            graph[module].discard("nefia.raft.core")
    for part in ("nefia.raft.repair", "nefia.raft.pacing"):
        graph[part].discard("nefia.raft.leader")
    assert import_cycle(graph) == []


def test_packages_have_no_import_cycle() -> None:
    graph = {package_of(module): set() for module in MODULES}
    for module, others in import_graph().items():
        graph[package_of(module)] |= set(map(package_of, others))
    assert import_cycle(graph) == []


@pytest.mark.parametrize("package", ["nefia.services", "nefia.hub"])
def test_the_parts_of_a_package_have_no_import_cycle(package: str) -> None:
    part = {each: ".".join(each.split(".")[:3]) for each in MODULES if within(each, package)}
    imports, graph = import_graph(), {each: set() for each in part.values()}
    for module, name in part.items():
        graph[name] |= {part[other] for other in imports[module] & part.keys()}
    assert import_cycle(graph) == []


@pytest.mark.parametrize(
    "module", [module for module in MODULES if any(within(module, pure) for pure in PURE_IMPORTS)]
)
def test_pure_packages_stay_pure(module: str) -> None:
    [allowed] = [names for package, names in PURE_IMPORTS.items() if within(module, package)]
    assert impurities(tree_of(MODULES[module]), allowed) == []


@pytest.mark.parametrize(
    "module",
    [
        module
        for module in MODULES
        if any(within(module, each) for each in ON_INJECTED_TIME)
        and not within(module, WITHOUT_A_NODE)
    ],
)
def test_time_is_injected(module: str) -> None:
    assert uses_of_trio_time(tree_of(MODULES[module])) == []


def test_only_the_wrapper_imports_openssl() -> None:
    """OpenSSL reads its configuration at the first import, which the wrapper prepares."""
    for module, path in MODULES.items():
        packages = {name.partition(".")[0] for name in imported(tree_of(path))}
        assert bool(packages & OPENSSL_PACKAGES) == (module == OPENSSL_WRAPPER), module


def test_the_command_line_imports_no_slow_package() -> None:
    late = {module for module in MODULES if any(within(module, each) for each in LATE_IMPORTS)}
    asking = (each for each in MODULES if package_of(each) == "nefia.cli" and each not in late)
    modules = [*asking, *CLI_IMPORTS]
    program = f"import sys, {', '.join(modules)}; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    loaded = set(done.stdout.split())
    assert "nefia.cli.root" in loaded
    assert loaded & SLOW_IMPORTS == set()


def test_the_daemon_and_the_guard_use_lazy_imports_only_in_annotations() -> None:
    """A first use would block their loop, and would read whichever version is on disk by then."""
    found = {
        module: lazy_names_in_code(tree_of(path))
        for module, path in MODULES.items()
        if package_of(module) not in WITH_LAZY_CODE
    }
    assert {module: names for module, names in found.items() if names} == {}


def test_no_class_loads_a_lazy_import_by_its_fields() -> None:
    """Import the name at once, or give the module `from __future__ import annotations`."""
    found = {module: lazy_names_of_fields(tree_of(path)) for module, path in MODULES.items()}
    assert {module: names for module, names in found.items() if names} == {}


def test_every_top_level_package_has_a_layer() -> None:
    packages = {path.name for path in (ROOT / "nefia").iterdir() if (path / "__init__.py").exists()}
    modules = {path.name for path in (ROOT / "nefia").glob("*.py")}
    layers = {name.removeprefix("nefia.") for name in LAYERS if name.startswith("nefia.")}
    assert packages == layers - {"__main__", "errors", "features", "logs", "testing"}
    assert modules == {
        "__init__.py",
        "__main__.py",
        "errors.py",
        "features.py",
        "logs.py",
        "testing.py",
    }


@pytest.mark.release
def test_the_daemon_needs_its_assertions(tmp_path: Path) -> None:
    config = tmp_path / "nefia.yaml"
    config.write_text("")
    options = ["--config", str(config), "--state-dir", str(tmp_path / "state")]
    done = subprocess.run(
        [sys.executable, "-O", "-m", "nefia", *options, "daemon"],
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert done.returncode == 2
    assert "python -O" in done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "state").exists()


class TestTheseTestsNotice:
    """Breaks each rule on purpose, to show that its test can fail."""

    @pytest.mark.parametrize(
        "source",
        [
            "from nefia.admin.server import AdminServer",
            "from nefia import daemon",
            "import nefia.cli.root",
            "import nefia.hub.service",
            "def late():\n    from nefia.node.node import Node",
        ],
    )
    def test_an_import_from_above(self, source: str) -> None:
        assert upward_imports("nefia.net.mesh", ast.parse(source)) != []

    @pytest.mark.parametrize(
        "source",
        [
            "import trio",
            "import time",
            "from os import path",
            "import logging",
            "import random",
            "from random import uniform",
            "import collections.abc, socket",
        ],
    )
    def test_an_impurity(self, source: str) -> None:
        assert impurities(ast.parse(source), PURE_IMPORTS["nefia.raft"]) != []

    @pytest.mark.parametrize(
        "source", ["trio.current_time()", "with trio.move_on_after(1): 1", "from trio import sleep"]
    )
    def test_time_that_is_not_injected(self, source: str) -> None:
        assert uses_of_trio_time(ast.parse(source)) != []

    def test_waiting_forever_is_no_use_of_time(self) -> None:
        assert uses_of_trio_time(ast.parse("trio.sleep_forever()")) == []

    def test_a_lazy_import_that_is_called(self) -> None:
        tree = ast.parse("lazy from a import B, c\ndef f(x: B) -> B: return c(x)")
        assert lazy_names_in_code(tree) == {"c"}

    def test_a_lazy_import_in_a_field(self) -> None:
        tree = ast.parse("lazy from a import B, C\nclass D:\n b: B\n def f(self, c: C): ...")
        assert lazy_names_of_fields(tree) == {"B"}

    def test_an_import_cycle(self) -> None:
        assert import_cycle({"a": {"b"}, "b": {"c"}, "c": {"a"}}) != []


def test_no_module_imports_from_a_file_of_tests() -> None:
    """What several files of tests share belongs in a module of its own."""
    statement = re.compile(r"(?m)^ *(?:from [\w.]+ import \(?\s*|(?:from|import) [\w.]*\.)test_\w+")
    directories = ("tests", "benchmarks", "tools")
    paths = [path for each in directories for path in (ROOT / each).rglob("*.py")]
    assert [path for path in paths if statement.search(path.read_text())] == []
