"""A process's memory limit, read from fake /proc and cgroup files and from a real rlimit."""

import resource
import subprocess
import sys

import pytest

from nefia.base.memory import usable_bytes

MIB = 2**20
V1 = "30 25 0:26 {root} {at} rw,nosuid shared:9 - cgroup cgroup rw,memory"
V2 = "31 25 0:27 {root} {at} rw,nosuid - cgroup2 cgroup2 rw,nsdelegate"
CPU = "29 25 0:25 {root} {at} rw - cgroup cgroup rw,cpu,cpuacct"
NONE_V1 = 9223372036854771712

CASES = {
    "v2": (V2, "/", "0::/a/b", {"a/b/memory.max": 64 * MIB, "a/memory.max": "max"}),
    "v2 parent": (V2, "/", "0::/a/b", {"a/b/memory.max": "max", "a/memory.max": 64 * MIB}),
    "v2 high": (V2, "/", "0::/a", {"a/memory.max": 99 * MIB, "a/memory.high": 64 * MIB}),
    "v2 container": (V2, "/", "0::/", {"memory.max": 64 * MIB}),
    "v1": (V1, "/", "4:memory:/a\n3:cpu:/b\n0::/c", {"a/memory.limit_in_bytes": 64 * MIB}),
    "v1 container": (V1, "/docker/x", "4:memory:/docker/x", {"memory.limit_in_bytes": 64 * MIB}),
    "v1 unseen parent": (
        V1,
        "/pod/x",
        "4:memory:/pod/x",
        {"memory.limit_in_bytes": NONE_V1, "memory.stat": f"hierarchical_memory_limit {64 * MIB}"},
    ),
}
UNLIMITED = {
    "v1": (V1, "/", "4:memory:/a", {"a/memory.limit_in_bytes": NONE_V1}),
    "a sibling's": (V2, "/", "0::/a", {"b/memory.max": MIB}),
    "another controller": (CPU, "/", "4:memory:/", {"memory.limit_in_bytes": MIB}),
    "another subtree": (V1, "/b", "4:memory:/a", {"memory.limit_in_bytes": MIB}),
}


def found(directory, mount, root, cgroup, files):
    at = directory / "cgroup fs"
    texts = {at / name: value for name, value in files.items()} | {
        directory / "self/cgroup": cgroup,
        directory / "self/mountinfo": mount.format(root=root, at=str(at).replace(" ", r"\040")),
        directory / "meminfo": "MemTotal:         131072 kB\nMemFree:            1024 kB",
    }
    for path, text in texts.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    return usable_bytes(directory)


@pytest.mark.parametrize("case", CASES)
def test_the_limit_of_a_cgroup_counts(tmp_path, case):
    assert found(tmp_path, *CASES[case]) == 64 * MIB


@pytest.mark.parametrize("case", UNLIMITED)
def test_without_a_cgroup_limit_the_machines_memory_counts(tmp_path, case):
    assert found(tmp_path, *UNLIMITED[case]) == 128 * MIB


def test_the_machine_counts_without_proc(tmp_path):
    assert usable_bytes(tmp_path) >= usable_bytes() > 0


@pytest.mark.parametrize("kind", [resource.RLIMIT_AS, resource.RLIMIT_DATA])
def test_an_rlimit_counts(kind):
    program = (
        "import resource; from nefia.base.memory import usable_bytes;"
        f"resource.setrlimit({kind}, ({200 * MIB}, -1)); print(usable_bytes())"
    )
    assert int(subprocess.check_output([sys.executable, "-c", program])) == 200 * MIB
