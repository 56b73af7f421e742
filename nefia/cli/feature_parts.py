"""How a command of the base system asks the features, whose modules it must not import."""

from pkgutil import resolve_name
from typing import Protocol

from nefia.cli.framework import Setup
from nefia.features import FEATURES
lazy from nefia.config import Config
lazy from nefia.provisioning.join_answer import JoinAnswer
lazy from nefia.state.records import AccessPolicy


class ClientTest(Protocol):
    """The result of a test from a client's side. It is also printed as JSON."""

    def summary(self) -> list[str]: ...


class CommandPart(Protocol):
    """What a feature adds to the commands of the base system."""

    def notes_before_upgrade(self, setup: Setup, config: Config) -> list[str]:
        """For `config check`: the steps that only the operator can judge."""

    def require_joinable(self, answer: JoinAnswer) -> None:
        """For `cluster join`: raise Conflict if this machine could not run the services."""

    def test_clients(self, setup: Setup) -> list[ClientTest]:
        """For `drill`: be a client of the services on the new leader."""

    def policy_document(self, policy: AccessPolicy) -> dict[str, object]:
        """For `snapshot inspect --policy`: the values of this policy's file."""


def command_parts() -> list[CommandPart]:
    return [resolve_name(each.in_commands)() for each in FEATURES.values() if each.in_commands]
