"""A service that times the calls of nefia's and etcd's Python clients, for `python_clients`.

It waits for its `PLAN` in the store, and leaves the median of each round there as its `RESULT`.
"""

import json
import signal
import statistics
import time
from collections.abc import Callable

import nefia

PLAN = "benchmark/plan"
RESULT = "benchmark/result"
KEY = "importer/cursor"
VALUE = "x" * 256
WARM_UP_CALLS = 200


def median_ms(call: Callable[[], object], count: int) -> float:
    taken = []
    for _ in range(count):
        begun = time.perf_counter()
        call()
        taken.append(time.perf_counter() - begun)
    return 1000 * statistics.median(taken)


def main() -> None:
    import pyetcd

    kv = nefia.Client().kv
    while not (text := kv.get(PLAN, default="").value):
        time.sleep(0.1)
    plan = json.loads(text)
    client = nefia.Client(plan["socket"])
    etcd = pyetcd.client(plan["host"], plan["port"])
    calls: dict[str, Callable[[], object]] = {
        "nefia put": lambda: kv.put(KEY, VALUE),
        "etcd put": lambda: etcd.put(KEY, VALUE),
        "nefia push": lambda: client.push(VALUE),
        "nefia get": lambda: kv.get(KEY),
        "etcd get": lambda: etcd.get(KEY),
    }
    for call in calls.values():
        median_ms(call, WARM_UP_CALLS)
    result: dict[str, list[float]] = {name: [] for name in calls}
    for number in range(plan["rounds"]):
        for name in list(calls)[:: -1 if number % 2 else 1]:
            result[name].append(median_ms(calls[name], plan["calls"]))
    kv.put(RESULT, json.dumps(result))
    signal.pause()  # A service that ends would be started again.


if __name__ == "__main__":
    main()
