"""List the public surface of the installed nefia and copy its documented examples.

    python tools/surface.py CHECKOUT fixtures/surface/RELEASE

Run it with the Python of an environment that has that release installed, with the extra `mcp`.
CHECKOUT is the release's source tree, for its documents. The listing, one promise a line, comes
from the release's own code: its tables are imported, and the fields of its answers are read from
a cluster of two daemons on loopback. So this script imports no module path that only one release
has.
"""

import ast
import inspect
import json
import pkgutil
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import attrs
import click
import msgspec
import trio

import nefia
from nefia.cli.framework import Setup, commands_of
from nefia.cli.root import root
from nefia.client.admin_client import AdminClient

PACKAGE = Path(nefia.__file__).parent
PATIENCE_SECONDS = 60.0
LOG_METHODS = {"info", "warning", "error", "critical", "exception", "log", "note", "_report"}
"""They take the name of a log event first."""
TRANSIENT_FIELDS = {"warning", "hint", "note", "estimate_ms"}
"""They come and go with the cluster's condition."""
DIAGNOSTICS = {"evidence"}
"""The fields within them are not promised."""
VARIABLE = re.compile(r"\bNEFIA_[A-Z_]+")
METRIC_SUFFIXES = {
    "Counter": "_total",
    "CounterMetricFamily": "_total",
    "InfoMetricFamily": "_info",
}


def find(*paths: str) -> Any:
    """The first of these `module:name` paths that this release has."""
    for path in paths[:-1]:
        try:
            return pkgutil.resolve_name(path)
        except ImportError, AttributeError:
            continue
    return pkgutil.resolve_name(paths[-1])


# Python.


def python_names() -> Iterator[str]:
    for name in nefia.__all__:
        yield from _object(f"nefia.{name}", getattr(nefia, name))


def error_classes() -> Iterator[str]:
    """The paths under which programs import the errors that they catch."""
    module = sys.modules[nefia.NefiaError.__module__]
    yield from (f"{module.__name__}.{kind.__name__}" for kind in module.BY_CODE.values())


def module_paths(paths: Iterable[str]) -> Iterator[str]:
    for path in paths:
        yield from _object(path, pkgutil.resolve_name(path))


def _object(path: str, value: Any) -> Iterator[str]:
    yield f"python {path}"
    if not inspect.isclass(value):
        yield from _signature(path, value)
    elif issubclass(value, Exception):
        yield f"python {path} has code {value.code}"  # type: ignore[attr-defined]
    else:
        for name in {*dir(value), *inspect.get_annotations(value)}:
            if not name.startswith("_"):
                yield f"python {path}.{name}"
                yield from _signature(f"{path}.{name}", getattr(value, name, None))


def _signature(path: str, function: Any) -> Iterator[str]:
    if not inspect.isfunction(function):
        return
    parameters = [p for p in inspect.signature(function).parameters.values() if p.name != "self"]
    named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    yield _requires(f"python {path}", (p.name for p in named if p.default is p.empty))
    for place, each in enumerate(named):
        if each.kind is not each.POSITIONAL_ONLY:
            yield f"python {path} takes {each.name}"
        if each.kind is not each.KEYWORD_ONLY:
            yield f"python {path} takes {each.name} at {place}"
        if each.default is not each.empty:
            yield f"python {path} defaults {each.name} to {each.default!r}"


def _requires(subject: str, names: Iterable[str]) -> str:
    """One line for all of them, so that a new requirement shows as a loss."""
    return f"{subject} requires {' '.join(sorted(names)) or 'nothing'}"


# The command line and nefia.yaml.


def commands(command: click.Command = root, path: str = "nefia") -> Iterator[str]:
    subject = f"command {path}"
    yield subject
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for place in range(len(arguments)):
        yield f"{subject} takes an argument at {place}"
    yield _requires(subject, (each.opts[0] for each in command.params if each.required))
    for each in command.params:
        if isinstance(each, click.Option):
            value = "" if each.is_flag else " VALUE"
            yield from (f"{subject} takes {name}{value}" for name in each.opts)
            if not each.is_flag and isinstance(each.default, str | int | float):
                yield f"{subject} defaults {each.opts[-1]} to {each.default}"
        if isinstance(each.type, click.Choice):
            yield from (f"{subject} takes {each.opts[-1]} {word}" for word in each.type.choices)
    if isinstance(command, click.Group):
        for name, child in commands_of(command).items():
            yield from commands(child, f"{path} {name}")


def configuration() -> Iterator[str]:
    all_settings = find(
        "nefia.config.schema.keys:all_settings",
        "nefia.config.keys:all_settings",
        "nefia.config.settings:all_settings",
    )
    for key, setting in all_settings(nefia.Config):
        yield f"key {key}"
        if setting.default is not None:
            yield f"key {key} defaults to {json.dumps(setting.default)}"


# The admin API and MCP.


def actions() -> Iterator[str]:
    """Unlike the rest, this needs 0.3.0 or later, where `nefia.api` declares the actions."""
    from nefia.api.action import declarations
    from nefia.api.queue import QueuePush, QueuePushMany

    for name, action in declarations().items():
        forms: list[type] = [
            action,
            *([QueuePushMany] if action is QueuePush else []),
        ]
        subject = f"action {name}"
        yield subject
        required = ({each.name for each in _parameters(form) if each.required} for form in forms)
        yield _requires(subject, set.intersection(*required))
        for each in _parameters(*forms, action.options):
            yield f"{subject} takes {each.name}"
            default = getattr(each.default, "ms", each.default)
            if isinstance(default, str | int):
                yield f"{subject} defaults {each.name} to {json.dumps(default)}"
            for word in getattr(each.type, "values", ()):
                yield f"{subject} takes {each.name} {word}".rstrip()


def _parameters(*kinds: type) -> list[Any]:
    described: Any = msgspec.inspect.multi_type_info(kinds)
    return [field for each in described for field in each.fields]


def errors() -> Iterator[str]:
    module = sys.modules[nefia.NefiaError.__module__]
    for code, kind in module.BY_CODE.items():
        yield f"error {code} exits with {kind('').exit_code}"
    for name, value in vars(module).items():
        if name.startswith("EXIT_") and isinstance(value, int):
            yield f"exit {value} means {name.removeprefix('EXIT_').lower()}"


async def mcp() -> list[str]:
    build = find(
        "nefia.cli.mcp.server:build", "nefia.cli.mcp.toolbox:build", "nefia.mcp_server:build"
    )
    server = build(Setup(), read_only=False, names="dotted")
    lines = [f"mcp resource {each.uri}" for each in await server.list_resources()]
    lines += [f"mcp prompt {each.name}" for each in await server.list_prompts()]
    for tool in await server.list_tools():
        subject = f"mcp tool {tool.name}"
        lines += [subject, _requires(subject, tool.input_schema.get("required", ()))]
        lines += [f"{subject} takes {name}" for name in tool.input_schema["properties"]]
        lines += [f"{subject} answers {name}" for name in tool.output_schema["properties"]]
    return lines


# Names that appear only when something happens, and so are read from the source.


def log_events() -> Iterator[str]:
    for path in PACKAGE.rglob("*.py"):
        if path.is_relative_to(PACKAGE / "cli") or path.is_relative_to(PACKAGE / "hub/commands"):
            continue
        tree = ast.parse(path.read_text())
        for node in ast.walk(tree):
            match node:
                case ast.Call(func=ast.Attribute(attr=method), args=[first, *_]):
                    names = set(_strings(first, tree)) if method in LOG_METHODS else set()
                    for name in names - LOG_METHODS:
                        if re.fullmatch(r"[a-z_]+", name):
                            yield f"log {name}"


def _strings(expression: ast.expr, module: ast.Module) -> Iterator[str]:
    """The values of a literal, of a choice between literals, or of a name assigned either."""
    match expression:
        case ast.Constant(value=str(text)):
            yield text
        case ast.IfExp(body=one, orelse=other):
            yield from _strings(one, module)
            yield from _strings(other, module)
        case ast.Name(id=name):
            for node in ast.walk(module):
                match node:
                    case ast.Assign(
                        targets=[ast.Name(id=target)], value=ast.Constant() | ast.IfExp() as value
                    ) if target == name:
                        yield from _strings(value, ast.Module([], []))


def named_in_source(candidates: Iterable[str]) -> Iterator[str]:
    """Those lines `variable NAME` and `event NAME` whose name is a string in the source."""
    source = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    strings = {*re.findall(r'"([a-z_.]+)"', source), *VARIABLE.findall(source)}
    for line in candidates:
        name = line.split()[1]
        if {name, name.removeprefix("nefia.")} & strings:
            yield line


def http() -> Iterator[str]:
    directory = Path(find("nefia.daemon.http", "nefia.http").__file__).parent
    source = "".join(path.read_text() for path in directory.glob("*.py"))
    yield from (f"route {path}" for path in re.findall(r'Route\(\s*"(.*?)"', source))
    for kind, name in re.findall(r'(\w+)\(\s*"(nefia_\w+)"', source):
        yield f"metric {name}{METRIC_SUFFIXES.get(kind, '')}"
    gauges = re.findall(r'(?:_gauge\(\s*|yield )"(\w+)",', source)
    yield from (f"metric nefia_{name}" for name in gauges)


# Answers, from running daemons.


@attrs.frozen
class Node:
    name: str
    address: str
    http: str
    state_dir: Path

    def argv(self, *words: str) -> list[str]:
        where = ["--config", f"{self.state_dir}.yaml", "--state-dir", str(self.state_dir)]
        return [sys.executable, "-m", "nefia", *where, *words]

    def call(self, action: str, **params: Any) -> dict[str, Any]:
        with AdminClient(self.state_dir / "admin.sock") as client:
            return client.call(action, timeout=PATIENCE_SECONDS, **params)

    def get(self, route: str) -> str:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{self.http}{route}", timeout=PATIENCE_SECONDS) as response:
            return str(response.read().decode())


def _free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{each.getsockname()[1]}" for each in held]


def _until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except nefia.NefiaError, OSError:
            pass
        time.sleep(0.05)
    raise TimeoutError(f"the daemons were not ready within {PATIENCE_SECONDS:g} s")


@contextmanager
def _running(directory: Path, name: str, address: str, http: str) -> Iterator[Node]:
    node = Node(name, address, http, directory / name)
    raft = {"heartbeat_timeout": "10s", "election_timeout": "10s", "leader_lease": "5s"}
    cluster = {"enabled": True, "node_id": name, "bind_addr": address, "advertise_addr": address}
    settings = {
        "cluster": cluster | {"raft": raft},
        "http": {"listen": http},
        "services": [
            {"name": "nothing", "kind": "hook", "on_promote": ["true"], "on_demote": ["true"]}
        ],
    }
    Path(f"{node.state_dir}.yaml").write_text(json.dumps(settings))
    with (
        open(f"{node.state_dir}.log", "wb") as log,
        subprocess.Popen(node.argv("daemon"), stdout=log, stderr=log) as process,
    ):
        try:
            yield node
        except Exception:
            sys.stderr.write(Path(log.name).read_text())
            raise
        finally:
            process.kill()


def _fields(subject: str, value: Any, prefix: str = "") -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from _fields(subject, item, f"{prefix.removesuffix('.')}[].")
    elif isinstance(value, dict):
        for name, item in value.items():
            if name not in TRANSIENT_FIELDS:
                yield f"{subject} answers {prefix}{name}"
            if name not in TRANSIENT_FIELDS | DIAGNOSTICS:
                yield from _fields(subject, item, f"{prefix}{name}.")


def answers() -> list[str]:
    addresses = _free_addresses(4)
    with (
        tempfile.TemporaryDirectory(prefix="nefia-", ignore_cleanup_errors=True) as directory,
        _running(Path(directory), "one", *addresses[:2]) as leader,
        _running(Path(directory), "two", *addresses[2:]) as follower,
    ):
        return list(_answers(leader, follower))


def _answers(leader: Node, follower: Node) -> Iterator[str]:
    lines: list[str] = []

    def ask(action: str, node: Node = leader, **params: Any) -> dict[str, Any]:
        result = node.call(action, **params)
        lines.extend(_fields(f"action {action}", result))
        return result

    _until(lambda: leader.call("status") and follower.call("status"))
    ask("init")
    _until(lambda: leader.call("service_list")["services"][0]["state"] == "running")
    ask("add_peer", id=follower.name, addr=follower.address, dry_run=True)
    ask("add_peer", id=follower.name, addr=follower.address)
    _until(lambda: follower.call("status")["healthy"])
    _until(lambda: _knows_standby(leader))
    with AdminClient(leader.state_dir / "admin.sock") as client:
        events = client.watch(events=["queue", "session"])
        yield from _fields("watch watching", next(events))
        _use_sessions_and_tasks(ask)
        for event in events:
            yield from _fields(f"watch {event['event']} {event['change']}", event)
            if event["change"] == "closed":
                break
    for action in ("status", "members", "history", "service_list", "snapshot"):
        ask(action)
    ask("status", follower)
    ask("remove_peer", id=follower.name, dry_run=True, force=True)
    try:
        follower.call("queue_push", payload=0)
    except nefia.NefiaError as error:
        yield from _fields(f"error {error.code}", error.to_json())
    for route in ("/livez", "/readyz", "/api/overview"):
        yield from (f"route {route} answers {name}" for name in json.loads(leader.get(route)))
    yield from _metrics(leader.get("/metrics") + follower.get("/metrics"))
    yield from lines


def _knows_standby(leader: Node) -> bool:
    """Until the follower has reported its health, the leader has other remarks and fields."""
    return "too_few_voters" in {each["code"] for each in leader.call("status")["remarks"]}


def _use_sessions_and_tasks(ask: Callable[..., dict[str, Any]]) -> None:
    """Closing the session is the last change."""
    task = {"id": ask("queue_push", payload=0, max_attempts=9)["task"]["id"]}

    def claim() -> dict[str, Any]:
        return task | {"token": ask("queue_claim", worker="w", lease="1h")["task"]["token"]}

    held = claim()
    ask("queue_extend", **held, lease="2h")
    ask("queue_fail", **held, retry_after="0s")
    ask("queue_cancel", **task)
    ask("queue_retry", **task)
    ask("queue_ack", **claim())
    ask("queue_push", tasks=[{"payload": 0}])
    ask("queue_claim", worker="w", limit=1)
    ask("queue_get", **task)
    ask("queue_list", consistency="local")
    ask("queue_stats")
    session = {"id": ask("session_open", host="web")["session"]["id"]}
    ask("session_list")
    for action in ("session_get", "session_touch", "session_update", "session_close"):
        ask(action, **session)


def _metrics(exposition: str) -> Iterator[str]:
    """The types and labels of the metrics that a scrape has."""
    for name, kind in re.findall(r"(?m)^# TYPE (\w+) (\w+)", exposition):
        if not name.endswith("_created"):  # the library's own
            yield f"metric {name} is a {kind}"
    for name, labels in re.findall(r"(?m)^(\w+)\{(.*)\}", exposition):
        yield from (f"metric {name} has {label}" for label in re.findall(r'(\w+)="', labels))


# What only the documents tell apart from internals.


def documented_paths(checkout: Path) -> list[str]:
    """The dotted paths that the guide to embedding calls as functions."""
    text = next((checkout / "docs").rglob("embedding.md")).read_text()
    return re.findall(r"`(nefia(?:\.\w+){2,})\(", text)


def documented_names(checkout: Path) -> Iterator[str]:
    """Environment variables, and the events of log, history, `watch` and the Reactor."""
    text = "".join(path.read_text() for path in (checkout / "docs").rglob("*.md"))
    yield from (f"variable {name}" for name in VARIABLE.findall(text))
    for rows in re.findall(r"(?m)^\| `?(?:event|kind|type)`? \|.*\n\|-.*\n((?:\|.*\n)+)", text):
        for cell in re.findall(r"(?m)^\|(.*?)\|", rows):
            yield from (f"event {name}" for name in re.findall(r"`([a-z_.]+)`", cell))


def declared() -> set[str]:
    """The part of the surface that needs neither a daemon nor the documents."""
    return {
        *python_names(),
        *module_paths(error_classes()),
        *commands(),
        *configuration(),
        *actions(),
        *errors(),
        *trio.run(mcp),
        *log_events(),
        *http(),
    }


def examples(checkout: Path) -> Iterator[str]:
    """The programs, commands and configuration files in the release's documents."""
    fenced = re.compile(r"(?ms)^ *```(?:python|sh|console|yaml)\n.*?^ *```$")
    for path in [checkout / "README.md", *sorted((checkout / "docs").rglob("*.md"))]:
        if found := fenced.findall(path.read_text()):
            yield from (f"## {path.name}", *found)


def main(checkout: Path, target: Path) -> None:
    documented = {
        *module_paths(documented_paths(checkout)),
        *named_in_source(documented_names(checkout)),
    }
    listing = sorted({*declared(), *documented, *answers()})
    target.mkdir()  # fails if it exists, since a release's files are written once
    (target / "surface.txt").write_text("\n".join(listing) + "\n")
    (target / "examples.txt").write_text("\n\n".join(examples(checkout)) + "\n")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
