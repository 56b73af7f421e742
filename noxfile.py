"""Sessions for developers: `nox -l` lists them, `nox -s tests -- -k raft` passes arguments on."""

from __future__ import annotations

import nox

nox.options.default_venv_backend = "venv"
nox.options.reuse_existing_virtualenvs = True
nox.options.sessions = ["lint", "types", "tests"]

SOURCES = ("nefia", "tests", "benchmarks", "tools", "noxfile.py")
PYTHONS = ("3.11", "3.12", "3.13")
QUICK = (
    "tests/base",
    "tests/cli/test_cli_event.py::test_over_tls",
    "tests/end_to_end/test_systemd.py::test_ready_and_stopping",
    "tests/net/test_net_acceptor.py",
    "tests/state/test_codec.py",
    "tests/tls/test_certificates.py",
)
"""Where versions of Python differ: ssl, what exceptions keep alive, recorded bytes, processes."""

LOWEST = (
    "tests/base",
    "tests/cli",
    "tests/config",
    "tests/daemon",
    "tests/releases",
    "tests/services/reactor",
    "tests/state/test_codec.py",
    "tests/tls",
)
"""Between them these tests use every dependency."""


def install(session: nox.Session, group: str) -> None:
    """The project and one of pyproject.toml's dependency groups."""
    session.install("-e", ".", *nox.project.dependency_groups(PYPROJECT, group))


PYPROJECT = nox.project.load_toml("pyproject.toml")


@nox.session(python=PYTHONS)
def tests(session: nox.Session) -> None:
    """The whole suite on each Python that is there; on one: `nox -s tests-3.13`."""
    install(session, "test")
    session.run("pytest", *(session.posargs or ["-n", "4", "--dist", "worksteal"]))


@nox.session(python=PYTHONS, venv_backend="uv")
def quick(session: nox.Session) -> None:
    """Some seconds of the suite, for .ci/run. With uv, since pip would take longer than they."""
    install(session, "test")
    session.run("pytest", "--quiet", "-p", "no:cacheprovider", *QUICK, *session.posargs)


@nox.session
def lint(session: nox.Session) -> None:
    """Style and common mistakes; `nox -s lint -- --fix` repairs what can be."""
    install(session, "check")
    session.run("ruff", "check", *session.posargs, *SOURCES)
    session.run("ruff", "format", *([] if "--fix" in session.posargs else ["--check"]), *SOURCES)


@nox.session
def types(session: nox.Session) -> None:
    """mypy, strict."""
    install(session, "dev")
    session.run("mypy", *session.posargs)


@nox.session
def simulate(session: nox.Session) -> None:
    """Many seeds of both simulators; the arguments are those of tests/simulation/run.py.

    First it compares short seeds under two hash seeds: `--hash-seeds 0` leaves that out.
    """
    install(session, "test")
    session.run("python", "-m", "tests.simulation.run", "--hash-seeds", "50", *session.posargs)


@nox.session
def mutants(session: nox.Session) -> None:
    """Plant the known mistakes one by one; the arguments are those of tests/mutants/run.py."""
    install(session, "test")
    session.run("python", "-m", "tests.mutants.run", *session.posargs)


@nox.session
def failovers(session: nox.Session) -> None:
    """The leader's services fail over 100 times for each kind of fault, which takes an hour or
    so; the arguments are those of tests/trials/failovers.py, such as `--mutants`."""
    install(session, "test")
    session.run("python", "-m", "tests.trials.failovers", *session.posargs)


PROOFS = {
    "damage": "trials.disasters damage --count 100",
    "power": "trials.disasters kill --count 100",
    "crowd": "trials.crowd",
    "peers": "trials.tunnel_peers",
    "work": "trials.workers",
    "fast": "trials.failovers --fast --trials 20 --kinds kill freeze cut freeze_stubborn",
    "siege": "trials.overload",
    "alerts": "trials.webhooks outage --seconds 600",
    "heard": "trials.webhooks failovers --rounds 10",
    "flows": "trials.flows --sites nefia nefia-tunnel",
    "fitness": "trials.eligibility --count 20 clients frozen one drain newest preferred",
    "damping": "trials.eligibility kills flapping",
    "addresses": "trials.virtual_ips many services frozen",
    "units": "trials.units",
    "pause": "trials.pause",
    "ruleset": "trials.ruleset",
    "i386": "trials.i386",
    "resident": "trials.memory resident",
    "small": "trials.memory small",
    "soak": "trials.soak",
    "disturbances": "trials.disturbances --minutes 60",
    "mixed": "trials.disturbances --minutes 15 --old 1",
    "double": "trials.corruption double --count 200",
    "snapshots": "trials.corruption snapshots",
    "allocation": "trials.corruption memory",
}
"""What takes minutes on real processes: a module below tests/, with its arguments."""


@nox.session
def proofs(session: nox.Session) -> None:
    """The long trials, as root: all, or those that are named, as in `nox -s proofs -- crowd`."""
    if unknown := set(session.posargs) - set(PROOFS):
        session.error(f"no such proof: {', '.join(unknown)}; there are {', '.join(PROOFS)}")
    install(session, "test")
    session.install("uv")
    for name in session.posargs or PROOFS:
        module, *arguments = PROOFS[name].split()
        session.run("python", "-m", f"tests.{module}", *arguments)


@nox.session
def upgrade(session: nox.Session) -> None:
    """Upgrades from each release, installed from git history; see tests/trials/upgrade.py."""
    install(session, "test")
    session.install("uv")
    session.run("python", "-m", "tests.trials.upgrade", *session.posargs)


@nox.session(python=(PYTHONS[0], PYTHONS[-1]), venv_backend="uv", reuse_venv=False)
def lowest(session: nox.Session) -> None:
    """The tests that use each dependency, at the oldest versions that pyproject.toml allows."""
    oldest = ("--resolution", "lowest-direct", "--only-binary", ":all:")
    session.install(*oldest, "--requirements", "pyproject.toml", "--all-extras")
    install(session, "test")
    session.run("pytest", *(session.posargs or LOWEST))


@nox.session
def benchmarks(session: nox.Session) -> None:
    """The microbenchmarks; the arguments are pytest's. docs/benchmarks.md has the others."""
    install(session, "bench")
    columns = "--benchmark-columns=min,median,max,rounds"
    session.run("pytest", "benchmarks/micro", columns, *session.posargs)


@nox.session
def disturbances(session: nox.Session) -> None:
    """What brief faults cost, beside keepalived and the last release; about eight minutes. As root;
    the arguments are those of benchmarks/disturbances.py."""
    install(session, "test")
    session.install("uv")
    session.run("python", "-m", "benchmarks.disturbances", *session.posargs)


@nox.session
def fuzz(session: nox.Session) -> None:
    """Mutated bytes for all that reads them; the arguments are those of tests/fuzz/run.py."""
    install(session, "test")
    session.run("python", "-m", "tests.fuzz.run", *session.posargs)


@nox.session
def big(session: nox.Session) -> None:
    """Snapshots, restarts and new nodes with a million tasks; about five minutes."""
    install(session, "test")
    session.run("python", "-m", "benchmarks.snapshots", *session.posargs)


@nox.session
def lock(session: nox.Session) -> None:
    """packaging/requirements.txt: what the Debian packages hold, with hashes, newest versions."""
    session.install("uv")
    to = ("--output-file", "packaging/requirements.txt", "--upgrade", "--no-annotate")
    kinds = ("--universal", "--python-version", "3.11", "--generate-hashes", "--all-extras")
    by = {"UV_CUSTOM_COMPILE_COMMAND": "nox -s lock"}
    session.run("uv", "pip", "compile", "--quiet", *kinds, *to, "pyproject.toml", env=by)


@nox.session
def deb(session: nox.Session) -> None:
    """The Debian packages, in dist/: one for each release, or `nox -s deb -- trixie`. As root, with
    mmdebstrap."""
    session.install("hatchling")
    session.run("python", "-m", "tools.debian_package", *session.posargs)


@nox.session(name="install")
def install_by_the_manual(session: nox.Session) -> None:
    """Install with pipx and with uv, as docs/install.md says. It needs root."""
    install(session, "test")
    session.install("pipx", "uv")
    session.run("python", "-m", "tests.trials.install")


@nox.session
def shipped(session: nox.Session) -> None:
    """The package and its units on three Debian machines, as in .ci/run; about three minutes."""
    install(session, "test")
    session.run("python", "-m", "tests.trials.shipped", *session.posargs)


@nox.session
def machines(session: nox.Session) -> None:
    """Three Debian machines form a hub, are hurt and upgraded; about ten minutes. As root, with
    mmdebstrap and systemd-nspawn; the arguments are those of tests/trials/machines.py."""
    install(session, "test")
    session.run("python", "-m", "tests.trials.machines", *session.posargs)


@nox.session
def firewalls(session: nox.Session) -> None:
    """A gateway beside Debian's nftables.service, ufw, firewalld and Docker. It needs what
    `machines` needs."""
    install(session, "test")
    session.run("python", "-m", "tests.trials.firewalls", *session.posargs)


@nox.session
def portal(session: nox.Session) -> None:
    """The portal in Chromium, on three nodes and with a real OpenID provider. As root, with
    chromium and npm; the arguments are those of tests/trials/portal.py."""
    install(session, "test")
    session.install("playwright", "pillow", "zxing-cpp")
    packages = session.cache_dir.resolve() / "portal"
    into = ("--prefix", str(packages), "--no-package-lock", "--ignore-scripts")
    session.run("npm", "install", *into, "oidc-provider@9", external=True)
    modules = {"NODE_PATH": str(packages / "node_modules")}
    session.run("python", "-m", "tests.trials.portal", *session.posargs, env=modules)


@nox.session
def kernel(session: nox.Session) -> None:
    """The tunnel, address, lease and conntrack tests on Debian's own kernel, in qemu. As root, with
    mmdebstrap; the arguments are pytest's, or `--shell COMMAND` (docs/testing.md)."""
    session.install("-e", ".")
    session.run("python", "-m", "tests.kernel", *session.posargs)


@nox.session
def build(session: nox.Session) -> None:
    """The sdist and the wheel, in dist/."""
    session.install("build")
    session.run("python", "-m", "build", *session.posargs)
