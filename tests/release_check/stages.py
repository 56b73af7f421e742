"""All stages. `selection.GATE` names those of a release, and `--list` says what each shows."""

from tests.kernel.session import SESSION
from tests.release_check.needs import (
    AS_ROOT,
    CONTAINERS,
    FREEZER,
    GUEST,
    HISTORY,
    IMAGES,
    LEMONLDAP,
    MICROMAMBA,
    NETWORK,
    NODE,
    OIDC_PROVIDER,
    SPIN,
    SUITE,
    Need,
    debian,
    library,
)
from tests.release_check.stage import Stage, shards
from tests.releases import RELEASES

PLUGIN = "-p tests.release_check.plugin"
PARALLEL = f"{PLUGIN} --quiet {{|-n 2 --dist worksteal}}"
SIMULATED = "release and not realtime"
SIDE_BY_SIDE = "release and realtime and not alone and not trial"
THOROUGH = "--hypothesis-profile thorough --hypothesis-seed $SEED"
SIMULATE = "tests.simulation.run --first $SEED --kind"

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
    Stage("landing", [".ci/run"], NETWORK, alone=True),
    Stage("tests-alone", [f"pytest {PLUGIN} --quiet -m alone"], NETWORK, alone=True),
    *shards("tests-simulated", 2, f"pytest {PARALLEL} -m '{SIMULATED}' --shard $I/{{8|$N}}", SUITE),
    *shards(
        "tests",
        3,
        f"pytest {PARALLEL} -m '{SIDE_BY_SIDE}' --ignore {PATRONI} --shard $I/{{30|$N}}",
        SUITE,
    ),
    Stage("tests-patroni", [f"pytest {PLUGIN} --quiet {PATRONI}"], NETWORK + PATRONI_TOOLS),
    Stage(
        "properties",
        [f"pytest {PARALLEL} -m hypothesis {THOROUGH} {{--shard 1/20|}}"],
    ),
    Stage(
        "newest",
        [f"tests.release_check.newest_libraries {PARALLEL} {{tests/base|{EVERY_DEPENDENCY}}}"],
        SUITE,
    ),
    *shards("mutants", 4, "tests.mutants.run --jobs 1 --shard $I/{200|$N}", NETWORK),
    Stage("manual", ["tools.website"]),
)


def trial(
    name: str, tests: str, needs: tuple[Need, ...] = (), *, sample: str = "", alone: bool = False
) -> Stage:
    """Return a stage that runs tests in tests/trials/, or in its short form those named `sample`.

    `tests` are paths below that directory, followed by any options of pytest.
    """
    paths, dash, options = tests.partition(" -")
    command = " ".join(["pytest", PLUGIN, *(f"tests/trials/{each}" for each in paths.split())])
    command += f"{dash}{options} --verbose -s --form {{short|normal|full}} --seed $SEED"
    if sample:
        command += f" {{-k '{sample}'|}}"  # pytest follows only the last -k.
    return Stage(name, [command], needs, alone)


def compose_trials(
    name: str, modules: str, needs: tuple[Need, ...] = (), *, sample: str
) -> tuple[Stage, Stage]:
    """Return one stage with Debian 13's Compose, and one with the newest."""
    tests = " ".join(f"compose/{each}.py" for each in modules.split())
    needs = CONTAINERS + needs
    return (
        trial(f"{name}-debian", tests, needs, sample=sample),
        trial(f"{name}-newest", f"{tests} --newest-compose", needs + MICROMAMBA, sample=sample),
    )


def scenarios(*names: str) -> str:
    return " ".join(f"scenarios/test_{name}.py" for name in names)


SIMULATIONS = (
    Stage("oracle", [f"{SIMULATE} availability --seconds 10 --seeds {{60|200}}"]),
    Stage("fuzz", ["tests.fuzz.run --seed $SEED --inputs {10000|500000|6000000}"]),
    Stage("seeds-core", [f"{SIMULATE} core --seeds {{4|300|5000}} --hash-seeds {{1|20}}"]),
    Stage(
        "seeds-daemon",
        [f"{SIMULATE} daemon --seconds 30 --seeds {{2|60|1000}} --hash-seeds {{1|10}}"],
    ),
    Stage(
        "seeds-jobs", [f"{SIMULATE} jobs --seconds 40 --seeds {{60|200|2000}} --hash-seeds {{1|4}}"]
    ),
    Stage("seeds-workers", [f"{SIMULATE} workers --seconds 20 --seeds {{2|60|1000}}"]),
    Stage("seeds-kv", [f"{SIMULATE} kv --seconds 30 --seeds {{2|60|1000}} --hash-seeds {{1|4}}"]),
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
)

SSH = (debian("openssh-server", "sshd"), debian("openssh-client", "ssh"))
BROWSER = (*NETWORK, debian("chromium"))
DAEMONS = (
    trial(
        "upgrades-releases",
        "test_upgrade.py test_upgrade_people.py",
        NETWORK + HISTORY + LEMONLDAP,
        sample=f"({RELEASES[-1]} and not replay) or people",
    ),
    trial("upgrades-busy", "test_upgrade_busy.py", NETWORK + HISTORY),
    trial("failovers", "test_failovers.py", NETWORK),
    trial("addresses", "test_virtual_ips.py", NETWORK),
    trial("interruption", "test_running_job.py", NETWORK),
    trial(
        "workers",
        "test_declared_workers.py",
        (
            *NETWORK,
            debian("systemd", "systemctl"),
            debian("dbus", "dbus-daemon"),
            library("python3-celery"),
        ),
    ),
    trial(
        "signals",
        "test_stop_rule.py",
        (
            debian("nodejs", "node"),
            debian("npm"),
            debian("golang-go", "go"),
            debian("ruby"),
            debian("gunicorn"),
            library("python3-celery"),
        ),
    ),
    trial("deployments-random", "deployments/test_random.py", NETWORK, sample="0"),
    *(
        trial(
            f"deployments-{name}",
            f"deployments/test_ci.py -k {name}",
            (*NETWORK, NODE, debian("npm"), library("postgresql")),
        )
        for name in ("django", "express")
    ),
    trial("kv", "test_kv.py test_kv_slots.py", NETWORK + HISTORY),
    trial("tunnels", "test_tunnel_peers.py", NETWORK),
    trial(
        "paths-broken",
        "test_paths_broken.py",
        (*NETWORK, debian("iptables"), debian("conntrack")),
        sample="the_name_server_has_stopped",
    ),
    trial("paths-mixed", "test_paths_mixed.py", NETWORK),
    trial(
        "flows",
        "test_connections.py -k conntrackd",
        (*NETWORK, debian("conntrackd"), debian("conntrack")),
    ),
    trial("connections", "test_connections.py -k a_hub", NETWORK + SSH, sample="translated"),
    trial("rest", "test_ssh_rest.py", NETWORK + SSH),
    trial(
        "browser",
        "test_portal.py test_portal_help_desk.py test_portal_machines.py test_portal_passkeys.py "
        "test_portal_handover.py",
        BROWSER + SSH + OIDC_PROVIDER,
    ),
    trial("acme", "test_acme.py", (*NETWORK, debian("pebble")), sample="failovers"),
    trial("leavers", "test_leavers.py test_lifetime.py", BROWSER + LEMONLDAP, sample="failover"),
    trial("queue", "test_queue.py", (*NETWORK, debian("jq"))),
    trial("sustained", "test_sustained.py", HISTORY),
    trial("reactor", "test_reactor.py test_noisy_sender.py"),
    trial(
        "disks",
        "test_disasters.py test_corruption.py",
        NETWORK,
        sample="disasters or corrupt_nodes",
    ),
    trial("memory", "test_memory.py -k '{huge or small|huge or tiny or churn or small|}'", NETWORK),
    trial("disturbances", "test_disturbances.py", NETWORK + HISTORY),
    trial("soak", "test_soak.py", NETWORK),
)

COMPANY = (*CONTAINERS, debian("pebble"), debian("curl"))
PROXY = (debian("tinyproxy-bin", "tinyproxy"),)
DOCKER = (*COMPANY, *HISTORY, debian("conntrack"), *SSH, *PROXY)
DEBIAN = (
    trial("install", "test_install.py", AS_ROOT),
    trial("setup", "test_first_hub.py test_access_guide.py", COMPANY),
    trial("ordinary-days", "test_ordinary_days.py", CONTAINERS),
    trial("alerts-faults", "test_alerts.py -k 'not (proxy or nightly)'", COMPANY),
    trial("alerts-delivery", "test_alerts.py -k 'proxy or nightly'", COMPANY + SSH + PROXY),
    trial(
        "containers",
        "test_podman.py",
        (*COMPANY, debian("podman"), debian("runc"), debian("iptables")),
    ),
    *(
        trial(f"docker-{name}", f"test_docker.py -k {name.replace('-', '_')}", DOCKER)
        for name in ("life", "wg-easy", "harm", "nightly")
    ),
    trial(
        "docker-upgrade", "test_docker.py -k upgrade", DOCKER, sample=f"upgrade and {RELEASES[-1]}"
    ),
    trial("migration", "test_from_wg_easy.py", COMPANY),
    *(
        trial(f"installer-{name}", f"test_installer.py --debian {name}", COMPANY)
        for name in ("bookworm", "trixie")
    ),
    *(
        trial(
            f"package-{name}",
            f"test_carried_python.py test_shipped.py --debian {name}",
            CONTAINERS + HISTORY,
        )
        for name in ("bookworm", "trixie")
    ),
    trial("package-settings", "test_upgrade_settings.py", CONTAINERS + HISTORY),
    trial(
        "units",
        "units",
        CONTAINERS + FREEZER,
        sample="switchover or all_of_nefia or guard_stuck or without_gate",
    ),
    trial("confined-jobs", "test_confined_jobs.py", CONTAINERS),
    trial("stops", "test_stops.py", CONTAINERS, sample="restart_of_nefia or after_a_cut"),
    trial(
        "databases",
        "databases",
        (*CONTAINERS, *FREEZER, *HISTORY, debian("rsync")),
        sample="shared and (switchover or a_cut)",
    ),
    trial(
        "programs",
        "programs",
        (*CONTAINERS, debian("curl")),
        sample="the_example or burst or rq_shell",
    ),
    trial(
        "django-trixie", "programs/test_django.py --debian trixie", (*CONTAINERS, debian("curl"))
    ),
    trial(
        "data",
        "data",
        (*CONTAINERS, debian("rsync"), debian("sqlite3"), *MICROMAMBA),
        sample="guide or switchover_loses",
    ),
    *compose_trials(
        "compose-fence",
        "test_failovers test_quadlet",
        FREEZER,
        sample="docker_frozen and (partition or killed) or without_the",
    ),
    *compose_trials(
        "compose-life",
        "test_life test_projects test_leftovers test_batches",
        sample="first_push or deployment or local_data",
    ),
    *compose_trials(
        "compose-care", "test_files test_care test_builds", sample="what_the_files_say"
    ),
    trial(
        "machines-push",
        scenarios("writer", "push", "files", "secrets"),
        CONTAINERS,
        sample="test_writer",
    ),
    trial(
        "machines-members",
        scenarios("backup", "addresses", "certificates", "clocks"),
        (*CONTAINERS, debian("faketime")),
        sample="test_backup",
    ),
    trial(
        "machines-services", scenarios("services", "tunnel", "units"), CONTAINERS, sample="a_reload"
    ),
    trial("machines-patching", scenarios("patching"), CONTAINERS + SSH),
    trial("firewalls", "test_firewalls.py", CONTAINERS, sample="ufw and not legacy"),
    trial("guest", "test_good_guest.py", CONTAINERS + HISTORY, sample=RELEASES[-1]),
    trial("dns", "test_dns.py", DOCKER, sample="installed"),
    trial("fleet", "test_fleet.py", CONTAINERS),
    trial("hosts", "test_fleet_faults.py", (*NETWORK, *SSH, debian("busybox"))),
    trial("socket", "test_worker_socket.py", CONTAINERS),
    trial("schedule", "test_scheduled_jobs.py", CONTAINERS),
    trial("attempts", "test_attempts.py", CONTAINERS, sample="not docker"),
    trial(
        "arm64",
        "test_arm64.py",
        (
            *IMAGES,
            debian("qemu-user-static", "qemu-aarch64-static"),
            debian("gcc-aarch64-linux-gnu", "aarch64-linux-gnu-gcc"),
            library("libc6-dev-arm64-cross"),
        ),
    ),
)

ALONE = (
    trial("placement", "test_eligibility.py test_pauses_in_turn.py", NETWORK, alone=True),
    trial("narrow", "test_narrow_link.py", NETWORK, sample="all or upload", alone=True),
    trial(
        "overload", "test_overload.py", sample="many_requests or small_events or pings", alone=True
    ),
    trial("ruleset", "test_ruleset.py", NETWORK, sample="idle", alone=True),
    Stage("speed", ["benchmarks.regression --rounds {1|9|21}"], NETWORK + HISTORY, alone=True),
)
"""They stand together, since the runner must let all others end before each such stage."""


def kernel(name: str, tests: str, sample: str) -> Stage:
    """Return a stage that runs `tests` in the guest, or in its short form those named `sample`."""
    # pytest follows only the last -k.
    command = f"tests.kernel {PLUGIN} {tests} {{-k {sample}|}}"
    return Stage(f"kernel-{name}", [command], GUEST)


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
ONLY_ON_THE_HOST = "amid_applies"
"""It never lets the processor rest, which takes an emulator too long. The stage `tests` runs it."""
ACCESS = end_to_end("access", "flows")
COPIES = f"not ({SURVIVAL} or {CLIENTS})"
KERNEL = (
    kernel("guard", for_guest_in("tests/guard/"), sample="kernel_lease"),
    kernel("tables", for_guest_in("tests/hub/"), sample="inherited_entries"),
    kernel("system", f"tests/kernel --ignore {HUBS}", sample="module"),
    kernel("host", end_to_end("networkd", "like_wg_quick", "protection"), sample="networkd"),
    kernel("access", f"{ACCESS} -k 'not {ONLY_ON_THE_HOST}'", sample="flows"),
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

BOOT_TESTS = (
    "tests/kernel/test_module.py",
    "tests/guard/test_kernel_lease.py",
    f"{CONNECTIONS}::test_translated_connections_survive_a_switchover_after_nat_is_turned_off",
)
BOOT = Stage("boot", [f"tests.kernel {PLUGIN} {' '.join(BOOT_TESTS)}"], GUEST)
"""The gate's sample of `KERNEL`, in one boot of the guest."""

STAGES = (*SIMULATIONS, *DAEMONS, *DEBIAN, BOOT, *KERNEL, *ALONE, *TESTS)
