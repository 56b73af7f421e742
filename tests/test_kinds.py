"""A kind of service is declared in one place for each process, and nothing else switches on it."""

import ast
from collections.abc import Iterator

import pytest
from attrs import NOTHING, fields

from nefia.api.judgement import is_vital
from nefia.api.remarks import Fault, Notice, StatusWarning, declared
from nefia.api.remarks.fencing import WeakFencing
from nefia.api.remarks.tunnels import TunnelNeedsRestart
from nefia.api.services import ServiceDetail, ServiceStatus
from nefia.config import kinds as config_kinds
from nefia.config.schema.services import KINDS
from nefia.guard.kinds import factory as guard_kinds
from nefia.services import kinds as daemon_kinds
from tests.source_modules import MODULES, tree_of, within

pytestmark = pytest.mark.slow

DECLARATIONS = (
    "nefia.config.schema.services",
    "nefia.config.kinds",
    "nefia.guard.kinds.factory",
    "nefia.services.kinds",
)

OWN_MODULES = {
    "wireguard": (
        "nefia.config.tunnel",
        "nefia.config.validation.wireguard",
        "nefia.guard.kinds.wireguard",
        "nefia.cli.hub",
        "nefia.hub",
    ),
    "address": ("nefia.config.validation.virtual_ips", "nefia.services.virtual_ip"),
    "command": (
        "nefia.cli.dev.nodes",
        "nefia.config.confinement",
        "nefia.config.files.bytecode",
        "nefia.config.queue_worker",
        "nefia.config.migrations.carried_over",
        "nefia.config.validation.schedules",
        "nefia.config.validation.unfenced",
        "nefia.config.validation.services",
        "nefia.daemon.exec_socket",
        "nefia.services.guarded.scheduled_command",
    ),
    "hook": ("nefia.config.validation.unfenced", "nefia.services.guarded.promotions"),
    "compose": (
        "nefia.config.compose",
        "nefia.config.push.secrets",
        "nefia.config.schema.compose",
        "nefia.config.validation.compose",
        "nefia.services.compose",
        "nefia.services.guarded.compose_service",
    ),
    "systemd": ("nefia.config.validation.services", "nefia.config.validation.unit_data"),
    "portal": (
        "nefia.api.judgement",
        "nefia.config.confinement",
        "nefia.config.validation.portal",
        "nefia.config.migrations.carried_over",
        "nefia.services.portal",
        "nefia.cli.hub",
        "nefia.hub",
    ),
    "reactor": (
        "nefia.cli.event",
        "nefia.config.validation.reactor",
        "nefia.config.validation.unfenced",
        "nefia.services.reactor",
    ),
}
"""The modules that serve one kind. They may pick out its services, but no other kind's."""

CLASSES = {of.__name__: kind for kind, of in KINDS.items()} | {
    "ProgramBase": "command",
    "Tunnel": "wireguard",
    "TunnelLink": "wireguard",
    "AddressService": "address",
    "HookService": "hook",
    "UnitService": "systemd",
    "Reactor": "reactor",
}


def switches(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and the kind of each test for a kind, by its class or by its name."""
    for node in ast.walk(tree):
        match node:
            case ast.MatchClass(cls=tested):
                yield from classes_in(tested)
            case ast.Call(func=ast.Name(id=name), args=[_, tested]) if name != "partial":
                yield from classes_in(tested)  # isinstance, issubclass and helpers like them
            case ast.Compare(left=left, comparators=others):
                sides = [left, *others]
                yield from (found for side in sides for found in classes_in(side))
                if any("kind" in ast.unparse(side) for side in sides):
                    yield from (found for side in sides for found in names_in(side))
            case ast.Match(subject=subject, cases=cases) if "kind" in ast.unparse(subject):
                yield from (found for case in cases for found in names_in(case.pattern))
            case ast.Dict(keys=items) | ast.Set(elts=items) | ast.Tuple(elts=items):
                names = [(i.lineno, i.value) for i in items if isinstance(i, ast.Constant)]
                if len(names := [each for each in names if each[1] in KINDS]) > 1:
                    yield from names
                if isinstance(node, ast.Dict):
                    yield from (found for item in items if item for found in classes_in(item))


def classes_in(tree: ast.AST) -> Iterator[tuple[int, str]]:
    if isinstance(tree, ast.Call):  # It makes a service, and tests none.
        return
    if (name := getattr(tree, "id", getattr(tree, "attr", None))) in CLASSES:
        yield tree.lineno, CLASSES[name]
    for child in ast.iter_child_nodes(tree):
        yield from classes_in(child)


def names_in(tree: ast.AST) -> Iterator[tuple[int, str]]:
    constants = (node for node in ast.walk(tree) if isinstance(node, ast.Constant))
    return ((node.lineno, node.value) for node in constants if node.value in KINDS)


def test_only_the_declarations_tell_kinds_apart() -> None:
    found = [
        f"{module}:{line} tests for {kind}"
        for module, path in MODULES.items()
        if module not in DECLARATIONS
        for line, kind in switches(tree_of(path))
        if not any(within(module, own) for own in OWN_MODULES.get(kind, ()))
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "isinstance(service, AddressConfig)",
        "isinstance(service, int | services.HookConfig)",
        "services_of_kind(config, ReactorConfig)",
        "type(service) is SystemdConfig",
        "match service:\n    case CommandConfig(): pass",
        "match service.kind:\n    case 'hook': pass",
        "service.kind == 'wireguard'",
        "section['kind'] in ['hook']",
        "KEPT = ('address', 'wireguard')",
        "TABLE = {AddressConfig: 1}",
    ],
)
def test_a_switch_is_noticed(source: str) -> None:
    assert list(switches(ast.parse(source)))


@pytest.mark.parametrize("kind", KINDS)
def test_the_declarations_agree(kind: str) -> None:
    service = KINDS[kind](
        **{key.name: "a" for key in fields(KINDS[kind]) if key.default is NOTHING}
    )
    shown = ServiceStatus(name="a", kind=kind, state="", since_ms=0, term=1, error="", failures=0)
    assert is_vital(shown) == service.is_vital
    in_daemon = daemon_kinds.kind_of(service)
    assert (in_daemon.guarded is not None) == service.is_external
    needs_only_kernel = config_kinds.kind_of(service).needs_only_kernel
    assert needs_only_kernel == (service.is_external and guard_kinds.kind_of(service).is_in_kernel)


def test_the_remarks_about_services_are_in_the_reference() -> None:
    assert "weak_fencing" in declared(Fault)
    assert "tunnel_needs_restart" in declared(StatusWarning)
    assert "tunnel_file_names_locked_out" in declared(Notice)


def test_a_warning_of_a_kind_does_not_replace_one_about_its_fencing() -> None:
    fencing, own = WeakFencing("wireguard", []), TunnelNeedsRestart("wg0")
    detail = ServiceDetail().with_remarks(fencing).with_remarks(own)
    assert [each.code for each in detail.remarks] == ["weak_fencing", "tunnel_needs_restart"]
    assert detail.warning == f"{fencing}; {own}"
