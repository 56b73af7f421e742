"""The stages of the release check. docs/design/testing.md says what each one shows."""

from __future__ import annotations

import json

from tests.kernel.session import SESSION
from tests.release_check.needs import (
    AS_ROOT,
    CONTAINERS,
    FREEZER,
    GUEST,
    HISTORY,
    IMAGES,
    LEMONLDAP,
    NETWORK,
    OIDC_PROVIDER,
    SPIN,
    SUITE,
    debian,
    library,
)
from tests.release_check.stage import Stage, shards

PLUGIN = "-p tests.release_check.plugin"
PARALLEL = f"{PLUGIN} --quiet {{|-n 2 --dist worksteal}}"
SIMULATED = "release and not realtime"
SIDE_BY_SIDE = "release and realtime and not alone and not trial"
OTHER_PYTHON = "tests.release_check.other_python"
SIMULATE = "tests.simulation.run --first $SEED --kind"
SCENARIOS = "tests.trials.machines"

VERSION_SENSITIVE = (
    "tests/base tests/cli/test_cli_event.py::test_over_tls tests/net/test_net_acceptor.py "
    "tests/end_to_end/test_systemd.py::test_ready_and_stopping tests/state/test_codec.py "
    "tests/tls/test_certificates.py"
)
"""Where versions of Python differ: ssl, what exceptions keep alive, recorded bytes, processes."""
EVERY_DEPENDENCY = (
    "tests/base tests/cli tests/config tests/daemon tests/hub/commands tests/portal tests/releases "
    "tests/services/reactor tests/state/test_codec.py tests/tls"
)
"""Between them these tests use every dependency."""

PATRONI = "tests/end_to_end/test_patroni.py"
PATRONI_TOOLS = (
    debian("patroni"),
    debian("etcd-server", "etcd"),
    library("postgresql"),
    library("python3-etcd"),
)

TESTS = (
    Stage("tests-alone", [f"pytest {PLUGIN} --quiet -m alone"], NETWORK, alone=True),
    *shards(
        "tests-simulated", 2, f"pytest {PARALLEL} -m '{SIMULATED}' --shard $I/{{24|$N}}", SUITE
    ),
    *shards(
        "tests",
        3,
        f"pytest {PARALLEL} -m '{SIDE_BY_SIDE}' --ignore {PATRONI} --shard $I/{{30|$N}}",
        SUITE,
    ),
    Stage("tests-patroni", [f"pytest {PLUGIN} --quiet {PATRONI}"], NETWORK + PATRONI_TOOLS),
    Stage(
        "properties",
        [f"pytest {PARALLEL} -m hypothesis --hypothesis-profile thorough {{--shard 1/20|}}"],
    ),
    *(
        Stage(
            f"python-{version}",
            [
                f"{OTHER_PYTHON} {version} {PARALLEL} {VERSION_SENSITIVE}",
                f"{{|{OTHER_PYTHON} {version} {PLUGIN} --quiet -n 2 -m 'not release' "
                "--ignore tests/test_scripts.py}",  # It imports what only the trials install.
            ],
            SUITE,
        )
        for version in ("3.12", "3.13", "3.14")
    ),
    Stage(
        "lowest",
        [
            f"{OTHER_PYTHON} 3.11 --lowest {PARALLEL} {{{VERSION_SENSITIVE}|{EVERY_DEPENDENCY}}}",
            f"{{||{OTHER_PYTHON} 3.13 --lowest {PLUGIN} --quiet {EVERY_DEPENDENCY}}}",
        ],
        SUITE,
    ),
    Stage(
        "newest",
        [f"{OTHER_PYTHON} 3.11 --newest {PARALLEL} {{{VERSION_SENSITIVE}|{EVERY_DEPENDENCY}}}"],
        SUITE,
    ),
    *shards("mutants", 4, "tests.mutants.run --jobs 1 --shard $I/{200|$N}", NETWORK),
    Stage("manual", ["tools.website"]),
)
"""These use every page, and all but `manual` use all test code."""

SIMULATIONS = (
    Stage("oracle", [f"{SIMULATE} availability --seconds 10 --seeds {{2|200}}"]),
    Stage("fuzz", ["tests.fuzz.run --seed $SEED --inputs {10000|500000|6000000}"]),
    Stage("seeds-core", [f"{SIMULATE} core --seeds {{4|300|5000}} --hash-seeds {{1|20}}"]),
    Stage(
        "seeds-daemon",
        [f"{SIMULATE} daemon --seconds 30 --seeds {{2|60|1000}} --hash-seeds {{1|10}}"],
    ),
    Stage(
        "seeds-jobs", [f"{SIMULATE} jobs --seconds 40 --seeds {{4|200|2000}} --hash-seeds {{1|4}}"]
    ),
    Stage("seeds-provisioning", [f"{SIMULATE} provisioning --seeds {{1|20|300}}"]),
    Stage(
        "seeds-hostile",
        [
            f"{SIMULATE} hostile --seconds 10 --seeds {{10|500|5000}}",
            f"{SIMULATE} hostile-member --seconds 10 --seeds {{1|30|500}} --hash-seeds {{1|4}}",
            f"{SIMULATE} hostile-clients --seconds 10 --seeds {{1|30|500}} --hash-seeds {{1|4}}",
        ],
    ),
    Stage("model", ["tests.model.run {late services:safety|}"], SPIN),
    Stage(
        "python-mixed",
        ["tests.trials.mixed_pythons 3.11 3.14 --seed $SEED --stories {20|300|3000}"],
        HISTORY,
    ),
)

DAEMONS = (
    Stage(
        "upgrades",
        ["tests.trials.upgrade {--last rolling repair guard setup people rights|}"],
        NETWORK + HISTORY + LEMONLDAP,
    ),
    Stage(
        "failovers",
        [
            "tests.trials.failovers --trials {1|4|100}",
            "tests.trials.failovers --fast --trials {1|4|20} "
            "--kinds kill freeze cut freeze_stubborn",
            "tests.trials.failovers --mutants",
        ],
        NETWORK,
    ),
    Stage("addresses", ["tests.trials.virtual_ips --count {2|5|20} many services frozen"], NETWORK),
    Stage("interruption", ["tests.trials.running_job --rounds {3|5|20}"], NETWORK),
    Stage("tunnels", ["tests.trials.tunnel_peers --trials {1|5|20} --peers {50|1000}"], NETWORK),
    Stage(
        "paths-broken",
        ["tests.trials.paths {the_name_server_has_stopped|}"],
        (*NETWORK, debian("iptables"), debian("conntrack")),
    ),
    Stage("paths-mixed", ["tests.trials.paths.mixed --minutes {1|10|60} --seed $SEED"], NETWORK),
    Stage(
        "flows",
        ["tests.trials.flows --trials {1|3|20} --sites nefia nefia-tunnel"],
        (*NETWORK, debian("conntrackd"), debian("conntrack")),
    ),
    Stage(
        "connections",
        ["benchmarks.connections --trials {1|1|3} --sites nefia {|nefia-without-nat}"],
        (*NETWORK, debian("openssh-server", "sshd"), debian("openssh-client", "ssh")),
    ),
    Stage(
        "rest",
        ["tests.trials.ssh_rest {--unacknowledged 30|--unacknowledged 30|}"],
        (*NETWORK, debian("openssh-server", "sshd"), debian("openssh-client", "ssh")),
    ),
    Stage(
        "browser",
        [
            "tests.trials.portal --rounds {1|6}",
            "tests.trials.portal_help_desk",
            "tests.trials.portal_machines",
            "tests.trials.portal_passkeys",
        ],
        (
            *NETWORK,
            debian("chromium"),
            debian("openssh-server", "sshd"),
            debian("openssh-client", "ssh"),
            *OIDC_PROVIDER,
        ),
    ),
    Stage(
        "acme",
        ["tests.trials.acme {failovers|}"],
        (*NETWORK, debian("pebble")),
    ),
    Stage(
        "leavers", ["tests.trials.leavers {failover|}"], (*NETWORK, debian("chromium"), *LEMONLDAP)
    ),
    Stage(
        "queue",
        [
            "tests.trials.crowd {--workers 20 --tasks 200 --failovers 1|}",
            "tests.trials.workers",
        ],
        (*NETWORK, debian("jq")),
    ),
    Stage(
        "reactor",
        [
            "tests.trials.reactor_load {--events 500 --failovers 1|}",
            "tests.trials.webhooks outage --seconds {3|60|600} --events {10|100|300}",
            "tests.trials.webhooks failovers --rounds {1|3|10}",
            "tests.trials.noisy_sender {--seconds 20 --failovers 1 --state-limit 2MiB|}",
        ],
    ),
    Stage(
        "disks",
        [
            "tests.trials.disasters damage --seed $SEED --count {2|20|100}",
            "tests.trials.disasters kill --seed $SEED --count {2|20|100}",
            "tests.trials.corruption double --seed $SEED --count {2|20|200}",
            "{|tests.trials.corruption snapshots}",
        ],
    ),
    Stage(
        "memory",
        [
            "tests.trials.memory resident {huge|huge tiny churn|}",
            "tests.trials.memory small --seconds {20|60|120}",
            "{|tests.trials.corruption memory}",
        ],
        NETWORK,
    ),
    Stage(
        "disturbances",
        [
            "tests.trials.disturbances --seed $SEED --minutes {0.5|5|60}",
            "tests.trials.disturbances --seed $SEED --minutes {0.5|3|15} --old 1",
        ],
        NETWORK + HISTORY,
    ),
    Stage("soak", ["tests.trials.soak --minutes {5.25|7|60} --every {15|20|60}"], NETWORK),
)

COMPANY = (*CONTAINERS, debian("pebble"), debian("curl"))
SSH = (debian("openssh-server", "sshd"), debian("openssh-client", "ssh-keygen"))
PROXY = (debian("tinyproxy-bin", "tinyproxy"),)
DEBIAN = (
    Stage("install", ["tests.trials.install"], AS_ROOT),
    Stage("setup", ["tests.trials.first_hub"], COMPANY),
    Stage(
        "alerts-faults",
        ["tests.trials.alerts lose_leader lose_two stall_disks look_for_secrets"],
        COMPANY,
    ),
    Stage(
        "alerts-delivery",
        ["tests.trials.alerts go_through_proxy back_up_nightly"],
        COMPANY + SSH + PROXY,
    ),
    Stage(
        "containers",
        ["tests.trials.containers"],
        (*COMPANY, debian("podman"), debian("runc"), debian("iptables")),
    ),
    *(
        Stage(
            f"docker-{name}",
            [f"tests.trials.under_docker {name}"],
            (*COMPANY, *HISTORY, debian("conntrack"), *SSH, *PROXY),
        )
        for name in ("life", "upgrade", "wg-easy", "harm", "nightly")
    ),
    Stage("migration", ["tests.trials.from_wg_easy"], COMPANY),
    Stage("installer-python", ["tests.trials.installer_python 3.14"], CONTAINERS),
    *(
        Stage(f"installer-{name}", [f"tests.trials.installer --release {name}"], COMPANY)
        for name in ("bookworm", "trixie")
    ),
    *(
        Stage(f"package-{name}", [f"tests.trials.shipped --release {name}"], CONTAINERS + HISTORY)
        for name in ("bookworm", "trixie")
    ),
    Stage(
        "units",
        ["tests.trials.units --count {1|4|20} {planned all_stopped stuck without_gate|}"],
        CONTAINERS + FREEZER,
    ),
    Stage("machines-push", [f"{SCENARIOS} writer {{|push files secrets}}"], CONTAINERS),
    Stage(
        "machines-members",
        [f"{SCENARIOS} backup {{|addresses certificates clocks}}"],
        (*CONTAINERS, debian("faketime")),
    ),
    Stage(
        "machines-services", [f"{SCENARIOS} {{services.reload|services tunnel units}}"], CONTAINERS
    ),
    Stage("machines-patching", [f"{SCENARIOS} patching"], CONTAINERS + SSH),
    Stage("firewalls", ["tests.trials.firewalls {ufw|}"], CONTAINERS),
    Stage(
        "guest",
        ["tests.trials.good_guest", "tests.trials.good_guest --from 7d08af81"],
        CONTAINERS + HISTORY,
    ),
    Stage("fleet", ["tests.trials.fleet"], CONTAINERS),
    Stage("socket", ["tests.trials.worker_socket"], CONTAINERS),
    Stage("schedule", ["tests.trials.scheduled_jobs --rounds {1|2|10}"], CONTAINERS),
    Stage("attempts", ["tests.trials.attempts", "{|tests.trials.attempts --docker}"], CONTAINERS),
    Stage("i386", [f"tests.trials.i386 {PLUGIN} --quiet {{-k kill_timer|}}"], NETWORK + IMAGES),
    Stage(
        "arm64",
        [f"tests.trials.arm64 {PLUGIN} --quiet"],
        (
            *IMAGES,
            debian("qemu-user-static", "qemu-aarch64-static"),
            debian("gcc-aarch64-linux-gnu", "aarch64-linux-gnu-gcc"),
            library("libc6-dev-arm64-cross"),
        ),
    ),
)

ALONE = (
    Stage(
        "placement",
        [
            "tests.trials.eligibility --count {1|3|20} clients frozen one successor drain newest "
            "preferred {|kills|kills flapping}",
            "tests.trials.pauses_in_turn",
        ],
        NETWORK,
        alone=True,
    ),
    Stage(
        "narrow",
        [
            "tests.trials.narrow_link {--narrow all|}",
            "{|tests.trials.narrow_link --narrow all --delay-ms 10}",
            "tests.trials.narrow_link --upload",
        ],
        NETWORK,
        alone=True,
    ),
    Stage("overload", ["tests.trials.overload {many_requests small_events pings|}"], alone=True),
    Stage("ruleset", ["tests.trials.ruleset {idle --seconds 5|idle load}"], NETWORK, alone=True),
    Stage("speed", ["benchmarks.regression --rounds {1|9|21}"], NETWORK + HISTORY, alone=True),
)
"""They stand together, since the runner must let all others end before each such stage."""


def kernel(name: str, tests: str, sample: str) -> Stage:
    """Return a stage that runs `tests` in the guest, or in its short form those named `sample`."""
    # pytest follows only the last -k.
    command = f"tests.kernel {PLUGIN} {tests} {{-k {sample}|}}"
    # The guest is so slow that its leases run out if it must share a core.
    return Stage(f"kernel-{name}", [command], GUEST, alone=True)


def for_guest_in(directory: str) -> str:
    return " ".join(path for path in SESSION if path.startswith(directory))


def end_to_end(*names: str) -> str:
    return " ".join(f"tests/end_to_end/test_{name}.py" for name in names)


HUBS = "tests/kernel/test_stock_kernel.py"
LAST_DEVICE = "tests/lab/test_last_device.py"
UNDER_LOAD = "deletes or thousand or outlasts"
"""Its tests with many peers or a large ruleset."""
CONNECTIONS = end_to_end("open_connections")
SURVIVAL = "survive or outlast"
CLIENTS = "client or gateway"
ONLY_ON_THE_HOST = "last_release"
"""The guest would skip this test, for lack of the git history. The stage `tests` runs it."""
COPIES = f"not ({SURVIVAL} or {CLIENTS} or {ONLY_ON_THE_HOST})"
KERNEL = (
    kernel("guard", for_guest_in("tests/guard/"), sample="kernel_lease"),
    kernel("tables", for_guest_in("tests/hub/"), sample="inherited_entries"),
    kernel("system", f"tests/kernel --ignore {HUBS}", sample="module"),
    kernel("host", end_to_end("networkd", "like_wg_quick", "protection"), sample="networkd"),
    kernel("access", end_to_end("access", "flows"), sample="flows"),
    kernel("gateway", end_to_end("gateway", "tunnel_test"), sample="test_gateway"),
    kernel("hubs", f"{HUBS} -k 'not ({UNDER_LOAD})'", sample="apparmor"),
    kernel("load", f"{HUBS} -k '{UNDER_LOAD}'", sample="deletes"),
    kernel("survival", f"{CONNECTIONS} -k '{SURVIVAL}'", sample="outlast"),
    kernel("clients", f"{CONNECTIONS} -k '{CLIENTS}'", sample="clamps"),
    kernel("copies", f"{CONNECTIONS} -k '{COPIES}'", sample="inherited"),
    kernel("lost-packets", f"{LAST_DEVICE} -k TestOffice", sample="confirmation"),
    kernel("roll-call", f"{LAST_DEVICE} -k 'not TestOffice'", sample="provider"),
)
"""The guest's tests, divided so that each part keeps the time limit on a slow CPU."""

STAGES = (*SIMULATIONS, *DAEMONS, *DEBIAN, *ALONE, *KERNEL, *TESTS)
"""Fresh seeds come first, since a bug that they find outdates everything. The correction of any
trial outdates `TESTS`."""

if __name__ == "__main__":  # The workflow makes a job of each name.
    print(json.dumps([stage.name for stage in STAGES]))
