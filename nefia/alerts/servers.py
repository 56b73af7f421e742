"""Finds the other members that could send an alert."""

from nefia.node.node import Node


def other_servers(node: Node) -> list[str]:
    """Return the connected members that are no witnesses, and so have the channels."""
    health = node.member_health
    reports = {each: health.report_of(each) for each in health.connected()}
    return [each for each, report in reports.items() if report and report.may_lead]
