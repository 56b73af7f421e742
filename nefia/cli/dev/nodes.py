"""The files and ports of a development cluster: a directory with a nefia.yaml for each node."""

import json
import os
import shutil
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

from nefia.base.atomic_files import write_atomically
from nefia.base.errors import InvalidArgument, InvalidConfiguration, NoDaemon, Permission
from nefia.cli.dev.process import DevNode
from nefia.cli.dev.program import LINK, SERVICE
from nefia.cli.output import note
from nefia.config import load
from nefia.config.confinement import DEVELOPMENT_MARK
from nefia.config.schema.services import CommandConfig
from nefia.config.validation.root_only import why_not_root_only
from nefia.storage.locking import DirectoryLock
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, read_file, write_files
lazy from nefia.tls.certificates import KeyPair, make_ca, make_node

FIRST_PORT = 20_000
EPHEMERAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
PORT_TRIES = 200
CERTIFICATE_LIFETIME = timedelta(days=365)
TLS_FILES = {"cert": CERT, "key": KEY, "ca": CA}
WEB_SCRIPT = "web_service.py"
LAUNCHER = "launcher.py"


@contextmanager
def cluster_directory(directory: str | None) -> Iterator[Path]:
    """Create and lock `directory`, or a temporary directory if it is None."""
    with ExitStack() as stack:
        try:
            if directory is None:
                root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-dev-")))
            else:
                root = Path(directory).absolute()
                root.mkdir(mode=0o700, parents=True, exist_ok=True)
            stack.callback(DirectoryLock(root).release)
        except OSError as error:
            where = directory or tempfile.gettempdir()
            raise Permission(f"{where} cannot be used: {error.strerror}") from None
        yield root


def lay_out(
    root: Path, nodes: int, *, tls: bool = False, has_program: bool = False
) -> list[DevNode]:
    """Return the nodes in `root`, after writing new ones until there are `nodes`.

    Existing files stay as they are. A new node of an existing cluster uses TLS and has the web
    service only if the others do. With `has_program`, the user's program runs in place of the web
    service. Raises NefiaError.
    """
    existing: list[DevNode] = []
    run: list[str] = []
    while (path := root / f"node-{len(existing) + 1}" / "nefia.yaml").exists():
        node, tls, run = _read_node(path)
        existing.append(node)
    count = max(nodes - len(existing), 0)
    ports = free_ports(2 * count + 1)
    if existing:
        _require_same_use(root, _is_launcher(run), has_program)
    elif has_program:
        run = _install_launcher(root)
    else:
        run = _install_web_service(root, ports.pop())
    new = [
        DevNode(
            f"node-{number}",
            root / f"node-{number}",
            address=f"127.0.0.1:{ports.pop()}",
            page_address=f"127.0.0.1:{ports.pop()}",
            web_port=_port_of(run),
        )
        for number in range(len(existing) + 1, nodes + 1)
    ]
    for node in new:
        node.directory.mkdir(mode=0o700, exist_ok=True)
        if tls:
            _issue_certificate(root, node)
        write_private(node.directory / "nefia.yaml", _config_text(node, existing + new, tls, run))
    for node in existing + new:
        write_private(node.directory / DEVELOPMENT_MARK, "nefia confines no command here.\n")
    return existing + new


def _read_node(path: Path) -> tuple[DevNode, bool, list[str]]:
    """Return the node, whether it uses TLS, and the command line of the demo's service, if any."""
    directory = path.parent
    config = load(path, state_dir=str(directory), environ={}, is_root=False)
    if not config.cluster.enabled or config.cluster.node_id != directory.name:
        raise InvalidConfiguration(
            f"{path} was not written by nefia dev", hint="choose another --directory"
        )
    commands = (list(each.run) for each in config.services if isinstance(each, CommandConfig))
    run = next((each for each in commands if _port_of(each) or _is_launcher(each)), [])
    address = config.cluster.advertise_addr
    node = DevNode(directory.name, directory, address, config.http.listen, _port_of(run))
    return node, config.cluster.tls_enabled, run


def _port_of(command: list[str]) -> int | None:
    """Return the port in a command line that runs the web service."""
    match command:
        case [*_, script, port] if Path(script).name == WEB_SCRIPT and port.isdecimal():
            return int(port)
    return None


def _is_launcher(command: list[str]) -> bool:
    return [Path(word).name for word in command[-2:]] == [LAUNCHER, LINK]


def _require_same_use(root: Path, had_program: bool, has_program: bool) -> None:
    if had_program and not has_program:
        raise InvalidArgument(
            f"the cluster in {root} was made to run your program",
            hint="add its command after --, or choose another --directory",
        )
    if has_program and not had_program:
        raise InvalidArgument(
            f"the cluster in {root} was made without a program of yours",
            hint="choose another --directory",
        )


def _install_web_service(root: Path, port: int) -> list[str]:
    if run := _install_script(root, WEB_SCRIPT, str(port)):
        return run
    note(
        f"The web service is left out, because {_why_no_python()}. Run nefia dev as that user to "
        "see it."
    )
    return []


def _install_launcher(root: Path) -> list[str]:
    if run := _install_script(root, LAUNCHER, str(root / LINK)):
        return run
    raise Permission(_why_no_python(), hint="run nefia dev as that user")


def _why_no_python() -> str:
    return f"root does not run {os.path.realpath(sys.executable)}, which another user can change"


def _install_script(root: Path, name: str, argument: str) -> list[str]:
    """Copy one of the demo's scripts into `root`, and return its command line, or none.

    Root's daemon refuses programs that another user can change, as they can in that user's
    checkout. That is why the script is copied, and why the system's Python is the fallback.
    """
    pythons = [os.path.realpath(sys.executable), shutil.which("python3", path=os.defpath)]
    for python in filter(None, pythons):
        if os.geteuid() != 0 or not why_not_root_only(Path(python)):
            write_private(root / name, Path(__file__).with_name(name).read_text())
            return [python, "-I", "-S", str(root / name), argument]
    return []


def write_private(path: Path, text: str) -> None:
    write_atomically(path, text.encode(), 0o600)


def _issue_certificate(root: Path, node: DevNode) -> None:
    """Write the node's mTLS files. The first call creates the cluster's CA."""
    now = datetime.now(UTC)
    if not (root / CA_KEY).exists():
        made = make_ca("nefia-dev", CERTIFICATE_LIFETIME, now)
        write_files(root, {CA_KEY: made.key, CA: made.certificate}, replace=True)
    ca = KeyPair(read_file(root / CA), read_file(root / CA_KEY))
    pair = make_node(ca, node.id, CERTIFICATE_LIFETIME, now)
    files = {KEY: pair.key, CERT: pair.certificate, CA: ca.certificate}
    write_files(node.directory, files, replace=True)


def _config_text(node: DevNode, peers: list[DevNode], tls: bool, run: list[str]) -> str:
    lines = [
        "# Written by nefia dev, which keeps your changes.",
        'state_dir: "."  # A path is relative to this file.',
        "cluster:",
        "  enabled: true",
        f'  node_id: "{node.id}"',
        f'  bind_addr: "{node.address}"',
        f'  advertise_addr: "{node.address}"',
        f"  tls_enabled: {'true' if tls else 'false'}",
        *(f'  tls_{name}_file: "{file}"' for name, file in TLS_FILES.items() if tls),
        "  peers:",
    ]
    for peer in peers:
        lines += [f'    - id: "{peer.id}"', f'      address: "{peer.address}"']
    lines += ["http:", f'  listen: "{node.page_address}"']
    if run:
        name = SERVICE if _is_launcher(run) else "web"
        words = json.dumps(run, ensure_ascii=False)
        lines += ["services:", f"  - name: {name}", "    kind: command", f"    run: {words}"]
    return "\n".join(lines) + "\n"


def free_ports(count: int) -> list[int]:
    """Return unused loopback ports below the kernel's ephemeral range.

    An outgoing connection could take an ephemeral port while its daemon restarts.
    """
    end = int(EPHEMERAL_PORTS.read_text().split()[0])
    first = FIRST_PORT if end > FIRST_PORT + PORT_TRIES else 1024
    random = Random()
    with ExitStack() as held:
        ports: list[int] = []
        for _ in range(PORT_TRIES):
            if len(ports) == count:
                return ports
            port = random.randrange(first, max(end, first + PORT_TRIES))
            listener = held.enter_context(socket.socket())
            with suppress(OSError):
                listener.bind(("127.0.0.1", port))
                ports.append(port)
    raise NoDaemon(f"no free ports were found on 127.0.0.1 in {PORT_TRIES} tries")
