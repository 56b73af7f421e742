# shellcheck shell=sh
# How scripts/install and scripts/setup get Python 3.15. They set $checkout, and source this file.

# The directory in an environment into which scripts/setup fetches a Python.
fetched_name=nefia-python
# What a refusal says about the state of the machine.
changes="Nothing was changed."

say() { printf '%s\n' "$*" >&2; }
refuse() { say "error: $1"; say "$changes${2:+ $2}"; exit 1; }
has() { command -v "$1" >/dev/null; }

# Succeeds if $1 is Python 3.$2 or newer.
is_at_least() { "$1" -I -c "import sys; sys.exit(sys.version_info < (3, $2))" >/dev/null 2>&1; }
has_venv() { "$1" -I -c 'import ensurepip, venv' >/dev/null 2>&1; }
is_fit() { is_at_least "$1" 15 && has_venv "$1"; }

# An environment links to its interpreter, so that must not be another link, such as pyenv's.
real_python() { "$1" -I -c 'import os, sys; print(os.path.realpath(sys.executable))'; }

# Succeeds if an installation in the directory $2 can rely on the Python $1, a path without links.
# A service's user may be unable to run a Python in a home directory. A clone's Python goes with
# that clone, and an upgrade deletes the Python that the old version has fetched into $2.
is_lasting() {
    case $1 in */.venv/* | */"$fetched_name"/*) return 1 ;; esac
    for place in /home /root /tmp "$2"; do
        case $1 in "$(readlink -m "$place")"/*) return 1 ;; esac
    done
}

# Refuses unless $PYTHON can run nefia. The script takes no other Python in place of a named one.
require_named_python() {
    is_at_least "$PYTHON" 15 ||
        refuse "nefia needs Python 3.15 or newer, and $PYTHON is not that." \
            "Name another in PYTHON=. Without that variable, nefia fetches its own."
    has_venv "$PYTHON" ||
        refuse "$PYTHON cannot make virtual environments." \
            "On Debian and Ubuntu, run apt-get install ${PYTHON##*/}-venv."
}

apt_get() {
    DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 \
        apt-get -qq -o DPkg::Lock::Timeout=300 "$@" </dev/null 2>&1
}

# Installs Debian packages, if this is root on a machine with apt. The caller checks the result.
apt_install() {
    has apt-get && [ "$(id -u)" = 0 ] || return 0
    say "Installing $* with apt."
    changes="Nothing was changed, except for the packages that apt has installed."
    set -- install --yes --no-install-recommends --no-remove "$@"
    if apt_get "$@" >/dev/null; then return; fi
    # A new server has no package lists, or outdated ones.
    said_by_apt=$(apt_get update || true; apt_get "$@") || say "$said_by_apt"
}

# Prints a Python that can run tools/conda_python.py.
find_fetcher() {
    for each in python3 python3.14 python3.13 python3.12 python3.11 python3.10; do
        if is_at_least $each 10 && has_venv $each; then echo $each; return; fi
    done
    return 1
}

# Sets $fetcher, or refuses. The fetched Python uses the machine's CAs and time zones.
require_fetcher() {
    wanted=
    find_fetcher >/dev/null || wanted="$wanted python3-venv"
    [ -e /etc/ssl/certs/ca-certificates.crt ] || wanted="$wanted ca-certificates"
    [ -e /usr/share/zoneinfo/UTC ] || wanted="$wanted tzdata"
    # shellcheck disable=SC2086
    [ -z "$wanted" ] || apt_install $wanted
    fetcher=$(find_fetcher) ||
        refuse "this machine lacks Python 3.15, and to fetch it needs Python 3.10 or newer with venv." \
            "Install that (on Debian: apt-get install python3-venv, as root), and run this again."
}

# Installs the Python that packaging/python.txt locks in the directory $1, an absolute path. All
# downloads go below $1 too, so after a failure the caller only has to remove that.
fetch_python() {
    say "Fetching Python 3.15 from conda-forge, since this machine has none that nefia can use."
    scratch=$1/.fetching
    if ! "$fetcher" -I -m venv "$scratch" ||
        ! "$scratch/bin/python" -I -m pip install --quiet --no-cache-dir --disable-pip-version-check \
            --only-binary :all: --no-deps --require-hashes --requirement "$checkout/packaging/rattler.txt" ||
        ! (cd "$checkout" && "$scratch/bin/python" -BEs -m tools.conda_python fetch "$1" "$scratch"); then
        say "error: Python 3.15 could not be fetched. This machine has to reach PyPI and conda-forge." \
            "Otherwise name a Python 3.15 in PYTHON=, or take the Debian package."
        return 1
    fi
    rm -r "$scratch"
}
