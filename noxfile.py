"""Sessions for developers: `nox -l` lists them, `nox -s lint -- --fix` passes arguments on."""

import sys
from pathlib import Path

import nox

nox.options.default_venv_backend = "venv"
nox.options.reuse_existing_virtualenvs = True
nox.options.sessions = ["lint", "types"]


PYPROJECT = nox.project.load_toml("pyproject.toml")
USERS_LOCK = "packaging/requirements.txt"
LOCK = "packaging/development.txt"
FETCHERS_LOCK = "packaging/rattler.txt"


def install(session: nox.Session, group: str) -> None:
    """Install the project and one of pyproject.toml's dependency groups, at the locked versions."""
    wanted = nox.project.dependency_groups(PYPROJECT, group)
    session.install("--constraint", LOCK, "--editable", ".", *wanted)


@nox.session
def lint(session: nox.Session) -> None:
    """Style and common mistakes; `nox -s lint -- --fix` repairs what can be."""
    install(session, "check")
    session.run("ruff", "check", *session.posargs, ".")
    session.run("ruff", "format", *([] if "--fix" in session.posargs else ["--check"]), ".")


@nox.session
def types(session: nox.Session) -> None:
    """mypy, strict."""
    install(session, "dev")
    session.run("mypy", *session.posargs)


@nox.session
def release(session: nox.Session) -> None:
    """The gates of a release, or the named stages. As root; `-- --help` has the options."""
    check = ("-m", "tests.release_check.run", *session.posargs)
    # Installing takes minutes, and would replace nefia under a check that is running.
    session.run(sys.executable, *check, "--preflight", external=True, log=False)
    options = {argument.partition("=")[0] for argument in session.posargs}
    if options & {"-h", "--help", "--list", "--table"}:
        return
    install(session, "release")
    session.install("--constraint", LOCK, "pysyncobj")  # A test imports each benchmark.
    session.run_install("scripts/setup-system", external=True)
    # After Ctrl-C, a stage needs time to end its daemons and containers.
    session.run("python", *check, interrupt_timeout=None)


@nox.session
def benchmarks(session: nox.Session) -> None:
    """The microbenchmarks; the arguments are pytest's. docs/design/benchmarks.md has the others."""
    install(session, "bench")
    columns = "--benchmark-columns=min,median,max,rounds"
    session.run("pytest", "benchmarks/micro", columns, *session.posargs)


@nox.session
def compare(session: nox.Session) -> None:
    """nefia beside etcd and other task queues; `-- --help` has the options."""
    install(session, "bench")
    session.run("python", "-m", "benchmarks.compare", *session.posargs)


@nox.session
def docs(session: nox.Session) -> None:
    """The manual as a site with search, in dist/manual/site. A broken link fails it."""
    session.install("--constraint", LOCK, *nox.project.dependency_groups(PYPROJECT, "docs"))
    session.run("python", "-m", "tools.website")


@nox.session
def lock(session: nox.Session) -> None:
    """Lock what is installed for users and for developers. `-- --upgrade` takes newer versions."""
    session.install("uv")
    compile_lock = ("uv", "pip", "compile", "--quiet", "pyproject.toml", *session.posargs)
    common = ("--universal", "--python-version=3.15", "--all-extras", "--no-annotate")
    by = {"UV_CUSTOM_COMPILE_COMMAND": "nox -s lock"}
    session.run(*compile_lock, *common, "--generate-hashes", f"--output-file={USERS_LOCK}", env=by)
    # The tests run on the same versions that users get.
    groups = [f"--group={name}" for name in PYPROJECT["dependency-groups"]]
    shared = f"--constraints={USERS_LOCK}"
    session.run(*compile_lock, *common, *groups, shared, f"--output-file={LOCK}", env=by)
    # scripts/python.sh installs this for the machine's own, older Python.
    wanted = Path(session.create_tmp(), "rattler.in")
    wanted.write_text("py-rattler\n")
    older = ("--universal", "--python-version=3.10", "--no-annotate", "--generate-hashes")
    same = (f"--constraints={LOCK}", f"--output-file={FETCHERS_LOCK}")
    session.run("uv", "pip", "compile", "--quiet", wanted, *older, *same, env=by)
    if "--upgrade" in session.posargs:
        session.install("--constraint", LOCK, "py-rattler")
        session.run("python", "-m", "tools.conda_python", "lock")


@nox.session
def deb(session: nox.Session) -> None:
    """The Debian package, in dist/. As root, with mmdebstrap."""
    session.install("--constraint", LOCK, *nox.project.dependency_groups(PYPROJECT, "package"))
    session.run("python", "-m", "tools.debian_package")


@nox.session
def sbom(session: nox.Session) -> None:
    """The SBOM of a Debian package that this checkout has built: `nox -s sbom -- PACKAGE`."""
    session.install("--constraint", LOCK, "py-rattler")
    session.run("python", "-m", "tools.sbom", *session.posargs)


@nox.session
def build(session: nox.Session) -> None:
    """The sdist and the wheel, in dist/."""
    session.install("build")
    session.run("python", "-m", "build", *session.posargs)
