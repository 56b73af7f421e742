"""What the hub adds to the commands of the base system. Each command loads only its own share."""

from collections.abc import Callable, Mapping
from typing import Any

from nefia.api.cluster import GetMembers
from nefia.base.errors import NefiaError
from nefia.cli.feature_parts import ClientTest, CommandPart, Purpose
from nefia.cli.framework import Setup
from nefia.cli.output import note
lazy from nefia.cli.hub.probe import try_test
lazy from nefia.cli.hub.setup.options import OPTIONS
lazy from nefia.cli.hub.setup.questions import HubAnswers
lazy from nefia.cli.hub.setup.steps import Hub
lazy from nefia.cli.hub.tunnel.policy_file import document
lazy from nefia.cli.hub.upgrade_notes import notes_on_addresses
lazy from nefia.cli.setup.questions import Answers
lazy from nefia.config import Config
lazy from nefia.hub.access.edits import shown
lazy from nefia.hub.link.joining import require_free_links
lazy from nefia.provisioning.join_answer import JoinAnswer
lazy from nefia.state.records import AccessPolicy


class HubInCommands(CommandPart):
    def notes_before_upgrade(self, setup: Setup, config: Config) -> list[str]:
        return notes_on_addresses(config)

    def require_joinable(self, answer: JoinAnswer) -> None:
        require_free_links(answer)

    def test_clients(self, setup: Setup) -> list[ClientTest]:
        try:
            services = setup.call(GetMembers()).services
        except NefiaError as error:
            note(f"A client's path was not tested: {error.message}")
            return []
        tunnels = (
            it for it in services if it.wanted and it.detail and it.detail.peer_count is not None
        )
        return [try_test(setup, each.name) for each in tunnels]

    def policy_document(self, policy: AccessPolicy) -> dict[str, object]:
        return document(shown(policy))

    def with_setup_options[F: Callable[..., Any]](self, function: F) -> F:
        for option in reversed(OPTIONS):
            function = option(function)
        return function

    def setup_purpose(self, setup: Setup, answers: Answers, values: Mapping[str, Any]) -> Purpose:
        return Hub(setup, HubAnswers.extending(answers, values))
