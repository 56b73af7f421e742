"""Debian with real programs, which are installed by their package names."""

import shutil
from pathlib import Path

from tests.lab.machines import python
from tests.lab.machines.images import cached_layer, package_layer, run_in
from tests.lab.machines.nspawn import base_image
from tools.debian_package import NETWORK

VENV = "/opt/venv"
"""A virtual environment with all of `FROM_PYPI`."""
FROM_DEBIAN = "curl nginx-light nodejs npm redis-server sqlite3"
FROM_PYPI = "celery[redis] django fastapi gunicorn huey redis rq uvicorn"
FROM_NPM = "express"
INSTALL = f"""set -ef
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends {FROM_DEBIAN}
rm /usr/sbin/policy-rc.d
systemctl --quiet disable nginx redis-server

python3 -m venv {VENV}
{VENV}/bin/pip download --no-cache-dir --cert /root/ca.pem --dest /var/cache/wheels {FROM_PYPI}
printf '[global]\\nno-index = true\\nfind-links = /var/cache/wheels\\n' > /etc/pip.conf
{VENV}/bin/pip install {FROM_PYPI}

npm install --cafile /root/ca.pem --no-audit --prefix /srv/node {FROM_NPM}
rm /root/ca.pem
"""
"""The policy keeps the servers from starting outside a machine. The machines reach no package
index, so their pip finds the wheels in a directory."""


def with_programs(release: str, image: Path) -> Path:
    """Return the layers of `image`, and above them one with the programs."""
    base = base_image(release)
    # nefia's package adds to /etc/passwd too, so this layer has to be made above it.
    package = package_layer(base)
    recipe = f"{INSTALL}{python.installation().name}".encode()
    programs = cached_layer(package, "programs", recipe, _install, below=base)
    return Path(f"{programs}:{image}")


def _install(root: Path) -> None:
    resolver, _, certificates = NETWORK
    shutil.copy(resolver, root / "etc/resolv.conf")
    shutil.copy(certificates, root / "root/ca.pem")
    python.add_python(root)
    run_in(root, INSTALL)
