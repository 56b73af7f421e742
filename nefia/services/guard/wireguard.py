"""A WireGuard tunnel: up by wg-quick, down by removing its link (SPEC 9).

It comes up without peers: the daemon gives it those (`services.tunnel.device`).

It goes down by the same few steps in good order and by force. `wg-quick down` would do nothing more
for a file that has passed the checks, and nothing at all once the link is gone.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from nefia.config.services import WireguardConfig
from nefia.config.wg_quick import Hub
from nefia.services.guard.ipc import HubFacts
from nefia.services.guard.kernel_lease import KernelLease, remove_lease
from nefia.services.guard.netlink import NETLINK_ROUTE, Netlink, delete_link
from nefia.services.guard.plan import Do, Plan, Run, Step

MAX_HOOK_CHARACTERS = 16 * 1024
"""Of PreDown and PostDown together: they are part of a message (`MAX_MESSAGE_BYTES`)."""
WITHOUT_PEERS = r"""
copy=/run/nefia-tunnels/${2##*/}
mkdir -p -m 700 "${copy%/*}"
trap 'rm -f "$copy"' EXIT
awk '/^[[:space:]]*\[/ { own = tolower($1) ~ /^\[interface\]/ } own' < "$2" > "$copy"
wg-quick "$1" "$copy"
"""
"""`wg-quick $1` of the [Interface] in the file `$2`: of a copy in memory that only root reaches."""


def facts_of(hub: Hub) -> HubFacts:
    """Raises ValueError with a sentence."""
    if sum(map(len, (*hub.pre_down, *hub.post_down))) > MAX_HOOK_CHARACTERS:
        raise ValueError(f"has more than {MAX_HOOK_CHARACTERS} characters of PreDown and PostDown")
    return HubFacts(
        listen_port=hub.listen_port,
        has_dns=hub.has_dns,
        pre_down=hub.pre_down,
        post_down=hub.post_down,
    )


def plan_of(config: WireguardConfig, hub: HubFacts) -> Plan:
    """Raises OSError without a netlink socket."""
    tunnel = _Tunnel(config, hub)
    link_goes = Do(f"remove the link {config.interface}", tunnel.remove)
    # A kernel without nftables can do without the lease, but not pin the source.
    lease_comes = Do(
        "let nftables hold the lease", tunnel.make_lease, may_fail=config.source is None
    )
    lease_goes = Do("remove the lease from nftables", tunnel.remove_lease, may_fail=True)
    return Plan(
        leftovers=removal_of(config).leftovers,
        start=(lease_comes, _wg_quick("up", config)),
        stop=(*_hooks(config.interface, hub.pre_down), link_goes),
        fence=tunnel.fence,
        after=(
            *_unset_dns(config.interface, hub),
            *_hooks(config.interface, hub.post_down),
            lease_goes,
        ),
        is_present=tunnel.is_present,
        renew=tunnel.renew,
        status=tunnel.status,
    )


def removal_of(config: WireguardConfig) -> Plan:
    """Takes down what an earlier guard has left. Raises OSError without a netlink socket."""
    tunnel = _Tunnel(config, HubFacts())

    def remove_lease_if_silent() -> None:
        if not tunnel.is_present():
            remove_lease(config.interface)

    return Plan(
        leftovers=(
            *_wg_quick_down(config, tunnel),
            Do(f"remove the link {config.interface}", tunnel.remove),
            Do("remove the lease from nftables", remove_lease_if_silent, may_fail=True),
        ),
        fence=tunnel.fence,
        is_present=tunnel.is_present,
    )


class _Tunnel:
    """What is held ready of one tunnel."""

    def __init__(self, config: WireguardConfig, hub: HubFacts) -> None:
        self._interface = config.interface
        self._netlink = Netlink(NETLINK_ROUTE)
        self._removal = delete_link(config.interface)
        self._port = hub.listen_port
        self._lease = _kernel_lease(config, hub)

    def remove(self) -> None:
        self._netlink.request_gone(self._removal)

    def fence(self) -> None:
        # Silent first: the kernel takes its time to remove a link.
        if self._lease is not None:
            self._lease.silence()
        self.remove()

    def is_present(self) -> bool:
        return self._netlink.find_link(self._interface) is not None

    def renew(self, end: float) -> None:
        if self._lease is not None:
            self._lease.renew(end)

    def make_lease(self) -> None:
        if self._port is None:
            raise OSError("the file has no ListenPort")
        if self._lease is None:
            raise OSError("the kernel has no nftables")
        self._lease.make()

    def remove_lease(self) -> None:
        """Only once the link is gone: until then nothing else may keep it silent."""
        if self._lease is not None and not self.is_present():
            self._lease.remove()

    def status(self) -> dict[str, Any]:
        return {"lease_in_kernel": self._lease is not None and self._lease.is_held}


def _kernel_lease(config: WireguardConfig, hub: HubFacts) -> KernelLease | None:
    if hub.listen_port is None:
        return None
    try:
        return KernelLease(config.interface, hub.listen_port, config.source)
    except OSError:
        return None


def _wg_quick(verb: str, config: WireguardConfig, *, may_fail: bool = False) -> Run:
    line = ("wg-quick", verb, str(config.config))
    return Run(("bash", "-ec", WITHOUT_PEERS, *line), may_fail=may_fail, what=" ".join(line))


def _wg_quick_down(config: WireguardConfig, tunnel: _Tunnel) -> Iterator[Step]:
    """For a link that an earlier guard has left: its PostDown is due as well."""
    if tunnel.is_present():
        yield _wg_quick("down", config, may_fail=True)


def _hooks(interface: str, lines: tuple[str, ...]) -> Iterator[Run]:
    """As wg-quick runs them."""
    for line in lines:
        yield Run(("bash", "-c", line.replace("%i", interface)), may_fail=True)


def _unset_dns(interface: str, hub: HubFacts) -> Iterator[Run]:
    """wg-quick puts `tun.` before the name where /etc/resolvconf has an order of interfaces."""
    if hub.has_dns:
        for name in (interface, f"tun.{interface}"):
            yield Run(("resolvconf", "-f", "-d", name), may_fail=True)
