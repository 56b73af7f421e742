"""What `nefia setup` makes without a VPN: a cluster that has at most a virtual IP."""

from contextlib import ExitStack
from itertools import count
from pathlib import Path

from attrs import define

from nefia.api.cluster import GetStatus
from nefia.base.errors import Conflict
from nefia.cli.feature_parts import Invitations
from nefia.cli.framework import Setup
from nefia.cli.output import note, show
from nefia.cli.setup import network, summary
from nefia.cli.setup.present import is_member, require_same
from nefia.cli.setup.questions import Answers
from nefia.config import Config
from nefia.config.parsing.reader import yaml_text
from nefia.config.parsing.writer import with_services
from nefia.config.tunnel.wg_quick import Interface
from nefia.diagnosis.why import degradations
from nefia.tls.keystore import CA_KEY, replace_file

SERVICE = "vip"


@define
class PlainCluster:
    """The `Purpose` of a cluster for the operator's own services."""

    name = "nefia"

    _setup: Setup
    _answers: Answers
    _new_service: dict[str, str] | None = None

    def is_begun(self, config: Config) -> bool:
        return is_member(config)

    def require_fit(self, old: Config) -> None:
        ca = old.cluster.tls_ca_file
        if is_member(old) and not (ca and ca.with_name(CA_KEY).exists()):
            raise Conflict(
                "this machine belongs to a cluster already, and has no CA key to invite others",
                hint="see nefia status; docs/operate/members.md says how to add a machine",
            )
        if _is_settled(old) and (given := self._given_ip()):
            require_same("--virtual-ip", given, *_virtual_ips(old))

    def plan_services(self, old: Config | None) -> bool:
        if old and _is_settled(old):
            return False
        if self._answers.virtual_ip is None and not self._answers.may_ask:
            return False
        question = "The virtual IP, a free address in the same network, or none"
        address = self._answers.get("virtual_ip", question, _parse_virtual_ip, "none")
        if address is None:
            return False
        self._new_service = {"name": _free_name(old), "kind": "address", "address": str(address)}
        if network.is_floating(address):
            self._new_service["interface"] = network.uplink_for(address)
        return True

    def write_services(self, path: Path, undo: ExitStack) -> None:
        if self._new_service:
            text = with_services(yaml_text(path.read_bytes()), [self._new_service])
            replace_file(path, text.encode())

    def set_up_state(self, config: Config, *, is_new: bool) -> None:
        """A plain cluster has all its settings in nefia.yaml."""

    def show_summary(self, config: Config, invitations: Invitations) -> None:
        warnings = degradations(self._setup.call(GetStatus()))
        if floating := network.floating_among(_virtual_ips(config)):
            warnings.append(summary.floating_warning(floating))
        for warning in warnings:
            note(f"warning: {warning}")
        lines = [*summary.port_lines(config, invitations), *summary.join_lines(invitations)]
        if invitations:
            lines.append("\nKeep these lines secret. Once the machines have joined:")
        else:
            lines.append("\nNo machine is left to join. Next:")
        lines += [
            f"  1. Add a service to {config.path}, and run nefia config push.",
            "  2. Send alerts about failures with nefia alerts add.",
            "  3. Try a failover with nefia drill.",
            f"  4. {summary.BACKUP}",
        ]
        show({"join": summary.join_commands(invitations), "warnings": warnings}, *lines)

    def offer_more(self) -> None:
        """The summary has named the next steps."""

    def _given_ip(self) -> str | None:
        given = (self._answers.virtual_ip or "").strip().lower().partition("/")[0]
        return None if given in ("", "none") else given


def _virtual_ips(config: Config) -> list[str]:
    return [ip for each in config.services for ip in each.ips]


def _is_settled(config: Config) -> bool:
    """Return whether it is too late to add a virtual IP. A member's services change by a push."""
    return is_member(config) or bool(_virtual_ips(config))


def _parse_virtual_ip(text: str) -> Interface | None:
    return None if text.lower() == "none" else network.parse_virtual_ip(text)


def _free_name(config: Config | None) -> str:
    taken = {each.name for each in config.services} if config else set()
    names = (f"{SERVICE}-{number}" if number > 1 else SERVICE for number in count(1))
    return next(each for each in names if each not in taken)
