"""The sentences that describe the events of the history."""

import pytest

from nefia.api.history import SENTENCES, HistoryEvent

EVENT = {"node_id": "node-2", "detail": "", "reason": ""}


def describe(fields):
    return HistoryEvent(number=1, at="", term=1, index=1, **fields).sentence


@pytest.mark.parametrize(
    ("event", "sentence"),
    [
        ({"kind": "elected", "detail": "init"}, "node-2 was elected leader (init)"),
        ({"kind": "log_healed"}, "the log of node-2 was repaired"),
        (
            {"kind": "transfer", "node_id": "", "detail": "from node-1", "reason": "kernel {0}"},
            "switchover to another node from node-1; reason: kernel {0}",
        ),
        ({"kind": "service", "detail": "web failed: main()"}, "web failed: main()"),
        (
            {"kind": "unfit", "detail": "{node} fails:"},
            "node-2 is not eligible to lead: {node} fails:",
        ),
        ({"kind": "of_a_later_version"}, "of a later version"),
    ],
)
def test_an_event_is_described(event, sentence):
    assert describe(EVENT | event) == sentence


@pytest.mark.parametrize("kind", SENTENCES)
def test_no_sentence_drops_the_detail(kind):
    assert "the detail" in describe(EVENT | {"kind": kind, "detail": "the detail"})
