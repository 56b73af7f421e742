"""Asks the daemon about a hub, and sends it changes that must not be made twice."""

from functools import partial

from msgspec import UNSET

from nefia.api.action import Change
from nefia.api.cluster import ServiceList
from nefia.api.hub import tunnels as api
from nefia.api.hub.access import described
from nefia.api.hub.grants import Invited
from nefia.api.hub.people import LOST
from nefia.api.remarks.access import AccessNotApplied
from nefia.api.remarks.tunnels import PeersNotSet
from nefia.base.errors import Conflict, NefiaError, ServiceFailed
from nefia.cli.framework import Setup, with_retries
from nefia.cli.hub.regrouping import note_regroupings
from nefia.cli.output import note
from nefia.client.admin_client import Answer, new_request_id

PORTAL_DOWN = "The portal is not running, so the link does not work yet. See nefia service list."
NOT_IN_EFFECT = (
    "The hub has not applied this yet. Run nefia cluster status on the leader for the cause."
)


def describe_hub(setup: Setup, service: str) -> api.Hub:
    request = api.TunnelList(service=service, limit=1)
    return with_retries(lambda: setup.call(request), setup.timeout).hub


def send[R](setup: Setup, request: Change[R]) -> Answer[R]:
    """Make a change with retries, since another run would generate another key."""
    attempt = partial(setup.answer, request, request_id=new_request_id())
    return with_retries(attempt, setup.timeout, decisive=(Conflict,))


def require_in_effect(setup: Setup, *, in_effect: bool) -> None:
    """End a command that can take access away. Raises ServiceFailed if that access may go on.

    A hub that is down admits nobody, and starts with the change. So that is no failure.
    """
    if in_effect:
        return
    if why := _why_hub_fails(setup):
        raise ServiceFailed(
            f"the hub has not applied this yet, so the former rights may still hold: {why}",
            changed=True,
            hint="the hub keeps trying; see nefia cluster status on the leader",
        )
    note(NOT_IN_EFFECT)


def _why_hub_fails(setup: Setup) -> str:
    try:
        services = setup.call(ServiceList()).services
    except NefiaError as error:
        return error.message
    for service in services:
        for remark in service.detail.remarks if service.detail else ():
            if remark.code in (PeersNotSet.code(), AccessNotApplied.code()):
                return remark.message
    return ""


def note_access(result: api.PeerResult | api.PeerFile) -> None:
    """Say what a peer may reach, if its tunnel has access rules."""
    if result.may_reach is UNSET:
        return
    peer = result.peer
    if peer.group == LOST:
        note(
            f"{peer.name} has lost its group, and reaches nothing until it or its person gets one."
        )
        return
    why = f"In the group {peer.group}" if peer.group else "Without a group"
    advice = "" if result.may_reach else " See nefia tunnel access show."
    note(f"{why}, {peer.name} may reach {described(result.may_reach)}.{advice}")


def note_warnings(result: api.PeerResult) -> None:
    for warning in result.warnings or ():
        note(f"warning: {warning}")


def note_obstacle_of_link(invited: Invited) -> None:
    """Say why the device will not work once this link is used, if there is a reason."""
    name = invited.invitation.device or invited.invitation.name
    match invited.obstacle:
        case "disabled":
            note(f"warning: {name} stays disabled. To admit it, run nefia tunnel enable {name}.")
        case "expired":
            renew = f"nefia tunnel set {name} --expires DURATION"
            note(f"warning: {name} stays expired. To renew it, run {renew}.")
        case "reaches_nothing":
            note(f"warning: {name} will reach nothing. See nefia tunnel access show.")


def note_obstacles(result: api.PeerResult, *, is_renewed: bool = False) -> None:
    """Say why a peer that was just changed cannot connect, if there is a reason."""
    name = result.peer.name
    note_regroupings(result.regroupings or ())
    note_access(result)
    note_warnings(result)
    if result.inherited_from:
        note(
            f"Warning: {name} has an address of the removed {', '.join(result.inherited_from)}. "
            f"What a server still sends to that address reaches {name}, which can answer it "
            "whatever its access rules say. End such streams at their servers."
        )
    if result.peer.person and result.peer.state == "expired" and is_renewed:
        note(
            f"{name} stays expired, since its person's last day has passed. To extend that, run "
            f"nefia person set {result.peer.person} --expires DURATION."
        )
        return
    if result.peer.person and result.peer.state in ("expired", "disabled"):
        note(f"First see whether its owner has access: nefia person show {result.peer.person}.")
    if result.peer.state == "expired":
        note(f"{name} has expired. To renew it, run nefia tunnel set {name} --expires DURATION.")
    elif result.peer.state == "disabled":
        note(f"{name} is disabled. To admit it, run nefia tunnel enable {name}.")
