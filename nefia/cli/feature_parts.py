"""How a command of the base system asks the features, whose modules it must not import."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Protocol, TypeAlias

from nefia.cli.framework import Setup
from nefia.features import FEATURES
lazy from nefia.cli.setup.questions import Answers
lazy from nefia.config import Config
lazy from nefia.provisioning.join_answer import JoinAnswer
lazy from nefia.state.records import AccessPolicy

Invitations: TypeAlias = Mapping[str, Mapping[str, str]]
"""The result of `cluster invite` for each further machine."""


class ClientTest(Protocol):
    """The result of a test from a client's side. It is also printed as JSON."""

    def summary(self) -> list[str]: ...


class Purpose(Protocol):
    """What `nefia setup` sets a cluster up for. The methods are called in this order."""

    name: str
    """What starts, for the question before anything is written."""

    def is_begun(self, config: Config) -> bool:
        """Return whether this machine has been set up for this purpose, at least in part."""

    def require_fit(self, old: Config) -> None:
        """Raise Conflict if an option would have to replace something that the machine has."""

    def plan_services(self, old: Config | None) -> bool:
        """Ask what the missing services need. Return whether there is anything to write."""

    def write_services(self, path: Path, undo: ExitStack) -> None:
        """Add those services to nefia.yaml. Register the removal of each other new file."""

    def set_up_state(self, config: Config, *, is_new: bool) -> None:
        """Make the settings that the running cluster stores."""

    def show_summary(self, config: Config, invitations: Invitations) -> None: ...

    def offer_more(self) -> None:
        """Offer steps that the cluster works without."""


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

    def with_setup_options[F: Callable[..., Any]](self, function: F) -> F:
        """For `setup`: a decorator that adds the options for a VPN."""

    def setup_purpose(self, setup: Setup, answers: Answers, values: Mapping[str, Any]) -> Purpose:
        """For `setup`: the steps that make a VPN. `values` are those of the added options."""


def command_parts() -> list[CommandPart]:
    return [resolve_name(each.in_commands)() for each in FEATURES.values() if each.in_commands]
