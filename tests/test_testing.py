"""`nefia.testing`: the store in memory."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import nefia
from nefia.testing import Store


def test_a_deposed_writer_is_refused_and_its_successor_goes_on():
    store = Store()
    deposed = store.kv
    cursor = deposed.put("cursor", "1")
    store.fail_over()
    with pytest.raises(nefia.LeaseLost):
        deposed.put("cursor", "2", if_version=cursor.version)
    assert deposed.get("cursor") == cursor
    assert store.kv.put("cursor", "2", if_version=cursor.version).version > cursor.version
    assert deposed.put("cursor", "3", fenced=False) == store.kv.get("cursor")


def test_the_variables_of_a_service_do_not_reach_it(monkeypatch):
    monkeypatch.setenv("NEFIA_TERM", "99")
    assert Store().kv.put("cursor", "1").value == "1"


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda kv: kv.get("missing"), nefia.NotFound),
        (lambda kv: kv.delete("missing"), nefia.NotFound),
        (lambda kv: kv.put("a", "1", if_version=5), nefia.Conflict),
        (lambda kv: kv.put("a", 1), nefia.InvalidArgument),
        (lambda kv: kv.put(b"a", "1"), nefia.InvalidArgument),
        (lambda kv: kv.put("a\n", "1"), nefia.InvalidArgument),
        (lambda kv: kv.put("a", "1", if_version=-1), nefia.InvalidArgument),
        (lambda kv: kv.put("a", "\udc80"), nefia.InvalidArgument),
        (lambda kv: kv.put("a", "x" * 65537), nefia.TooLarge),
    ],
)
def test_it_refuses_what_a_cluster_refuses(call, error):
    with pytest.raises(error):
        call(Store().kv)


def test_a_request_id_repeats_its_answer():
    kv = Store().kv
    first = kv.put("a", "1", request_id="once")
    kv.put("a", "2")
    assert kv.put("a", "1", request_id="once") == first
    assert kv.get("a").value == "2"


def test_threads_share_it_and_a_list_has_all_pages():
    kv = Store().kv
    keys = [f"rows/{number:03}" for number in range(250)]
    with ThreadPoolExecutor(8) as pool:
        versions = {each.version for each in pool.map(kv.put, keys, keys)}
    assert len(versions) == len(keys)
    assert [each.key for each in kv.list("rows/")] == keys
