"""`nefia service`: list and control the services that the leader runs."""

from __future__ import annotations

from typing import Any

import click

from nefia.base.text import format_duration, without_controls
from nefia.cli.completion import service_names
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.options import argument_or_option, changing, reading_state
from nefia.cli.output import line, show_data, show_table

_NAME = argument_or_option("name", "The service's name.", complete=service_names)


@click.group(cls=Group)
def service() -> None:
    """List and control the services that the leader runs."""


@service.command("list")
@reading_state
@pass_setup
def list_(setup: Setup, form: str, timeout: float | None, consistency: str | None) -> None:
    """List the leader's services in start order.

    -o wide adds the mechanisms that fence each service.
    """
    result = setup.read("service_list", timeout=timeout, consistency=consistency)
    if show_data(result):
        return
    headers = ["NAME", "KIND", "STATE", "NODE", "SINCE", "TERM", "FAILURES", "ERROR"]
    rows = [_row(each, result["node_id"]) for each in result["services"]]
    if form == "wide":
        headers.insert(-1, "FENCING")
        for row, each in zip(rows, result["services"], strict=True):
            row.insert(-1, _fencing(each))
    show_table(headers, rows)


def _fencing(service: dict[str, Any]) -> str | None:
    """Format a service's fencing mechanisms, such as `guard,nftables,lifetime(too_slow)`."""
    names = (
        each["by"] if each["state"] == "ok" else f"{each['by']}({each['state']})"
        for each in service.get("detail", {}).get("fencing", ())
    )
    return ",".join(names) or None


def _row(each: dict[str, Any], node_id: str) -> list[object]:
    since = format_duration(each["since_ms"] // 1000) if each["since_ms"] >= 1000 else "0s"
    what = [each["name"], each["kind"], each["state"], node_id]
    return [*what, since, each["term"], each["failures"], each["error"]]


@service.command()
@_NAME
@changing
@pass_setup
def stop(setup: Setup, /, name: str, **common: Any) -> None:
    """Stop a service until it is started again.

    It stays stopped after a failover.
    """
    result = setup.change("service_stop", name=name, **common)
    done = "has stopped" if result["changed"] else "was stopped already"
    if (state := result["service"]["state"]) != "stopped":
        line(f"{name} has been told to stop, but is still {state}.")
        _explain(result["service"])
    else:
        line(f"{name} {done}: it runs on no node until nefia service start {name}.")


@service.command()
@_NAME
@changing
@pass_setup
def start(setup: Setup, /, name: str, **common: Any) -> None:
    """Start a service that was stopped."""
    result = setup.change("service_start", name=name, **common)
    state = result["service"]["state"]
    line(f"{name} {'is' if result['changed'] else 'was not stopped: it is'} {state}.")
    if state != "running":
        _explain(result["service"])


def _explain(service: dict[str, Any]) -> None:
    """Say why a service has not reached the requested state, and where to look."""
    if service["state"] == "stopping":
        line(
            "Its last run has not ended: its on_demote, PostDown or unit is still at work, or a "
            "process is stuck in the kernel. On the leader, read journalctl -u nefia-guard, and "
            "look for state D in ps -eLo pid,stat,wchan,comm. Reboot the node if that stays."
        )
    if error := service.get("error"):
        line(f"Its last error: {without_controls(error)}.")
    line("The leader keeps trying. See nefia service list.")


@service.command()
@_NAME
@changing
@pass_setup
def restart(setup: Setup, /, name: str, **common: Any) -> None:
    """Restart a service on the leader."""
    setup.change("service_restart", name=name, **common)
    line(f"{name} is being restarted; see nefia service list.")


@service.command()
@_NAME
@changing
@pass_setup
def reload(setup: Setup, /, name: str, **common: Any) -> None:
    """Reload a service's files without dropping connections."""
    reason = setup.change("service_reload", name=name, **common).get("not_reloaded")
    if reason:
        line(f"Nothing was done: {reason}. To restart it, run nefia service restart {name}.")
    else:
        line(f"{name} has been reloaded.")
