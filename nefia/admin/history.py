"""Describes the events of the cluster's history in plain words.

The kind and the detail of an event are replicated and never change. The sentence is added only
where an event is shown, so it also covers events that earlier versions have written.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

SENTENCES = {
    "founded": "{node} created the cluster ({detail})",
    "elected": "{node} was elected leader ({detail})",
    "resumed": "{node} resumed as leader ({detail})",
    "transfer": "switchover to {node} {detail}",
    "resigned": "{node} resigned as leader: {detail}",
    "added": "{node} was added ({detail})",
    "promoted": "{node} became a voter ({detail})",
    "moved": "{node} changed its address ({detail})",
    "met": "{node} reported a new data directory or version ({detail})",
    "removed": "{node} was removed ({detail})",
    "recovered": "the cluster was recovered on {node} ({detail})",
    "services_running": "all services are running on {node}: {detail}",
    "unreachable": "{node} is unreachable ({detail})",
    "unfit": "{node} is not eligible to lead: {detail}",
    "log_damaged": "{node} found corruption in its log ({detail})",
    "log_healed": "the log of {node} was repaired ({detail})",
    "state_differs": "the replicated state of {node} differs from the majority's {detail}",
    "state_limit": "the state limit was {detail}",
}
"""The sentence for each kind. The detail of any other kind is a sentence by itself."""


def describe(event: Mapping[str, Any]) -> str:
    """Return what happened and why, for one of the `events` of the admin action `history`."""
    sentence = _sentence(event)
    return f"{sentence}; reason: {event['reason']}" if event.get("reason") else sentence


def _sentence(event: Mapping[str, Any]) -> str:
    template = SENTENCES.get(event["kind"])
    if template is None:
        return str(event["detail"] or event["kind"].replace("_", " "))
    # A leader that may choose its successor records a switchover without a node.
    sentence = template.format(node=event["node_id"] or "another node", detail=event["detail"])
    return sentence if event["detail"] else sentence.removesuffix("()").rstrip(": ")
