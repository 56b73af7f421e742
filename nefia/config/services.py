"""The leader's services in nefia.yaml: one class for each kind but the Reactor (SPEC 9)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from attrs import field, frozen

from nefia.base.text import WrongValue
from nefia.config.keys import (
    BOOLEAN,
    DIAL_ADDRESS,
    PATH,
    TEXT,
    Kind,
    Scalar,
    Texts,
    described,
    duration,
    name_of,
    one_of,
    optional,
    setting,
    shown,
    variant,
    whole_number,
)

MAX_ARGUMENTS = 100
SHORTEST = "10ms"
LONGEST = "10m"
MAX_CHECK_FAILURES = 100
SHORTEST_KEEPALIVE = "1s"
LONGEST_KEEPALIVE = "18h"
MAX_INTERFACE_CHARACTERS = 15
"""The kernel's limit."""
FLOWS_NEED = {"conntrackd": "conntrackd", "nft": "nftables"}
"""The programs that `flows` needs, and their packages."""

_INTERFACE = re.compile(rf"[!-.0-9;-~]{{1,{MAX_INTERFACE_CHARACTERS}}}")


def _interface(raw: Scalar) -> str:
    is_name = isinstance(raw, str) and _INTERFACE.fullmatch(raw) and raw not in (".", "..")
    if not is_name:
        raise WrongValue(
            f"{shown(raw)} is not an interface's name; write 1 to {MAX_INTERFACE_CHARACTERS} "
            'characters without "/", ":" and spaces, such as "eth0"'
        )
    return str(raw)


def _ip(raw: Scalar) -> str:
    import ipaddress

    try:
        if isinstance(raw, str):
            return str(ipaddress.ip_address(raw))
    except ValueError:
        pass
    raise WrongValue(f'{shown(raw)} is not an IP address; write one such as "192.0.2.10"')


def _ip_with_prefix(raw: Scalar) -> str:
    import ipaddress

    try:
        if isinstance(raw, str) and "/" in raw:
            return str(ipaddress.ip_interface(raw))
    except ValueError:
        pass
    raise WrongValue(
        f'{shown(raw)} is not an IP address with its prefix; write one such as "192.0.2.10/24"'
    )


_INTERFACE_NAME = Kind("interface", _interface)
_STOP = duration(SHORTEST, LONGEST)
_ARGUMENTS = Texts(TEXT, MAX_ARGUMENTS)
RETRY, YIELD = "retry", "yield"


@frozen(kw_only=True)
class ServiceBase:
    """What all kinds have. Durations in seconds."""

    name: str = field(
        metadata=described(name_of("a service"), None, "Unique among the services of this node.")
    )
    start_timeout: float = setting(
        _STOP, "10s", "A service that is not ready after so long has failed to start."
    )
    stop_timeout: float = setting(
        _STOP, "10s", "How long a planned stop may take before what is left is killed."
    )
    on_failure: str = setting(
        one_of(RETRY, YIELD),
        RETRY,
        "What happens when it fails: it is started again with back-off, or the leader hands over "
        "to a node where it may work.",
    )
    check: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "A command that exits with 0 while the service works. At the start it is repeated "
            "until it does: the service is ready then. Empty: it is ready once it runs.",
        ),
    )
    check_interval: float = setting(_STOP, "2s", "From the end of one check to the next.")
    check_timeout: float = setting(_STOP, "2s", "A check that takes longer has failed.")
    check_failures: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        3,
        "So many failed checks in a row are a failure of the service: it is killed.",
    )
    can_run: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "A command that exits with 0 where the service could run. Every node repeats it, as "
            "often as `check` and within its time; a node where it fails once leads only while no "
            "other can.",
        ),
    )


def kind_of(word: str) -> str:
    """The field `kind`: in the file it names the class, so that it can have no other value."""
    kind: str = variant(word, "What kind of service this is.")
    return kind


@frozen(kw_only=True)
class WireguardConfig(ServiceBase):
    """A tunnel that wg-quick brings up, of WireGuard in the kernel or of wireguard-go."""

    kind: str = kind_of("wireguard")
    config: Path = field(
        metadata=described(
            PATH, None, "wg-quick's file, the same on every node; it names the interface."
        )
    )
    source: str | None = setting(
        optional(Kind("IP address", _ip), absent=None),
        "",
        "The address from which the hub's packets leave: that of an `address` service that stands "
        "before. Peers behind NAT need it. Empty: as the kernel routes.",
    )
    endpoint: str | None = setting(
        optional(DIAL_ADDRESS, absent=None),
        "",
        "Where clients reach the hub, as `host:port`: the `Endpoint` in what `nefia tunnel add` "
        "prints. Empty: `source` with the file's `ListenPort`.",
    )
    keepalive: float = setting(
        duration(SHORTEST_KEEPALIVE, LONGEST_KEEPALIVE),
        "25s",
        "A new leader sends to every peer whose endpoint is known so often, beginning at once: "
        "that is how they find it.",
    )

    @property
    def interface(self) -> str:
        return self.config.name.removesuffix(".conf")


@frozen(kw_only=True)
class AddressConfig(ServiceBase):
    """A floating address: it moves with the leader and is announced by gratuitous ARP."""

    kind: str = kind_of("address")
    address: str = field(
        metadata=described(
            Kind("IP address", _ip_with_prefix),
            None,
            "The address with its prefix, such as `192.0.2.10/24`.",
        )
    )
    interface: str = field(metadata=described(_INTERFACE_NAME, None, "The interface that gets it."))
    flows: bool = setting(
        BOOLEAN,
        False,
        "Connections through this gateway survive a failover: all of them, whichever address says "
        "so. It needs conntrackd and nftables on every node.",
    )
    flows_interface: str | None = setting(
        optional(_INTERFACE_NAME, absent=None),
        "",
        "Where the nodes tell each other of connections, by multicast that is neither encrypted "
        "nor authenticated. Empty: the interface that has `advertise_addr`.",
    )

    @property
    def ip(self) -> str:
        return self.address.partition("/")[0]


def with_flows(services: Iterable[ServiceBase]) -> list[AddressConfig]:
    """The addresses that say `flows: true`."""
    return [each for each in services if isinstance(each, AddressConfig) and each.flows]


@frozen(kw_only=True)
class ProgramBase(ServiceBase):
    """What the kinds have that run programs of the operator's."""

    user: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The user that its commands run as, without supplementary groups. Empty: the daemon's.",
    )
    group: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The group that its commands run as. Empty: the user's.",
    )


@frozen(kw_only=True)
class CommandConfig(ProgramBase):
    """A long-running child, started again with back-off while this node leads."""

    kind: str = kind_of("command")
    run: tuple[str, ...] = field(
        metadata=described(_ARGUMENTS, None, "The program and its arguments.")
    )


@frozen(kw_only=True)
class HookConfig(ProgramBase):
    """One-shot commands at the beginning and the end of leadership."""

    kind: str = kind_of("hook")
    on_promote: tuple[str, ...] = field(
        default=(),
        metadata=described(_ARGUMENTS, "", "Run when this node begins to lead; ready at exit 0."),
    )
    on_demote: tuple[str, ...] = field(
        default=(), metadata=described(_ARGUMENTS, "", "Run when it has ceased to lead.")
    )
