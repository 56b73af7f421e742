"""The options that `nefia setup` has for any cluster, and the questions for those left out."""

import sys
from collections.abc import Callable

import click
from attrs import define

from nefia.base.text import format_address, is_public
from nefia.cli.setup import network

RAFT_PORT = 9700


def has_terminal() -> bool:
    return sys.stdin.isatty()


@define(kw_only=True)
class Answers:
    """The command's options. A method asks for what one step needs, and checks the answer."""

    address: str | None
    virtual_ip: str | None
    node_id: str | None
    invite: tuple[str, ...] | None
    yes: bool

    @property
    def may_ask(self) -> bool:
        return not self.yes and has_terminal()

    def cluster_section(self) -> dict[str, object]:
        proposed = next((str(each.ip) for each in network.own_addresses()), None)
        if not self.may_ask:
            self.address = self.address or proposed
        own = self.get("address", "This machine's address", network.parse_own_address, proposed)
        address = format_address(str(own.ip), RAFT_PORT)
        places = {"bind_addr": address, "advertise_addr": address}
        section = {"enabled": True, "node_id": self.node_id or "node-1", **places}
        if is_public(str(own.ip)):
            # The file has to be valid until `cluster init --tls` turns this on, before any start.
            section["tls_enabled"] = False
        return section

    def get[T](
        self, name: str, question: str, parse: Callable[[str], T], proposed: str | None = None
    ) -> T:
        """Parse an option, or else ask until the answer is right. `parse` raises ValueError."""

        def checked(text: str) -> T:
            try:
                return parse(text.strip())
            except ValueError as error:
                raise click.BadParameter(str(error), param_hint=flag(name)) from None

        if (given := getattr(self, name)) is not None:
            return checked(given)
        if not self.may_ask:
            raise click.UsageError(self.why_missing(name))
        return click.prompt(question, proposed, value_proc=checked, err=True)

    def why_missing(self, name: str) -> str:
        return f"{flag(name)} is missing."


def flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
