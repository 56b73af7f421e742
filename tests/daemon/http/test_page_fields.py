"""The status page reads only declared fields. No type checker sees its script, so this one does."""

import re
from importlib.resources import files

import pytest
from msgspec import inspect

from nefia.api.history import LastFailover
from nefia.api.members import Member
from nefia.api.queue import QueueCounts
from nefia.api.services import ServiceDetail, ServiceStatus, Traffic
from nefia.api.status import Status
from nefia.daemon.http.source import DescribedEvent, Overview
from nefia.diagnosis.why import Sentence

PAGE = files("nefia.daemon.http").joinpath("page.html").read_text()
SCRIPT = re.sub(r"// .*", "", PAGE.partition("<script>")[2])
VARIABLES = {
    "overview": Overview,
    "status": Status,
    "sentence": Sentence,
    "service": ServiceStatus,
    "tunnel": ServiceDetail,
    "peer": Traffic,
    "member": Member,
    "queue": QueueCounts,
    "event": DescribedEvent,
    "failover": LastFailover,
}
"""The script names a variable after the type of its data."""
BUILT_IN = {
    *("add", "append", "childNodes", "children", "classList", "className", "cloneNode", "data"),
    *("dataset", "filter", "flatMap", "forEach", "hidden", "includes", "isEqualNode", "join"),
    *("json", "label", "lastChild", "length", "map", "nodeName", "nodeType", "ok", "remove"),
    *("replace", "replaceData", "replaceWith", "reverse", "slice", "sort", "textContent"),
    *("toFixed", "toLocaleTimeString", "toggle", "some", "open", "push"),
}
"""The properties of JavaScript's and the browser's objects that the script uses."""
NOT_DATA = re.compile(r"\b(?:document|[A-Z]\w+)\.\w+|\.at\(|answer\.status|\.\.\.")


def fields_of(kind: inspect.Type) -> dict[str, inspect.Type]:
    match kind:
        case inspect.StructType():
            return {each.encode_name: each.type for each in kind.fields}
        case inspect.UnionType():
            return {name: each for one in kind.types for name, each in fields_of(one).items()}
    return {}


def undeclared(script: str) -> list[str]:
    """Return each `a.b.c` that is neither a path through the declared types nor built in."""
    found = re.findall(r"(?:\(|const |let )\{[\w, :]+\}", script)  # Destructuring hides the type.
    found += re.findall(r'\w\["\w+"\]', script)
    for root, path in re.findall(r"(\w*)((?:\??\.[A-Za-z_]\w*)+)", NOT_DATA.sub(" ", script)):
        fields = fields_of(inspect.type_info(VARIABLES[root])) if root in VARIABLES else {}
        for name in re.findall(r"\w+", path):
            if name not in (fields or BUILT_IN):
                found.append(root + path)
                break
            fields = fields_of(fields[name]) if fields else {}
    return found


def test_the_page_reads_only_declared_fields() -> None:
    assert undeclared(SCRIPT) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("status.term", "status.epoch"),
        ("evidence.lease_left_ms", "evidence.term"),
        ("overview.status.leader_id", "overview.status.leader"),
        ("service.detail?.peers", "service.detail?.clients"),
        ("member.lag", "each.lag"),
        ("member.lag", 'member["lag"]'),
        ("(member) => {", "({lag}) => {"),
    ],
)
@pytest.mark.release
def test_this_test_notices(old: str, new: str) -> None:
    assert len(undeclared(SCRIPT.replace(old, new, 1))) == 1
