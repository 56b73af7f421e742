"""The guest's disks: a cached Debian system with nefia's dependencies, and the checkout's code."""

import fcntl
import hashlib
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests import DEVELOPMENT_LOCK, ROOT
from tests.lab.machines import python
from tools.conda_python import VERSION
from tools.debian_system import layer, system

RELEASE = "bookworm"
PACKAGES = (
    "linux-image-amd64 kmod systemd systemd-sysv udev dbus apparmor procps tzdata "
    "wireguard-tools nftables iptables iproute2 conntrack conntrackd ethtool "
    "iputils-ping iputils-arping tcpdump curl nginx-light openssh-client openssh-server "
    "nfs-kernel-server samba cifs-utils postgresql mariadb-server redis-server"
)
UNUSED_MODULES = (
    "sound",
    "drivers/gpu",
    "drivers/media",
    "drivers/net/ethernet",
    "drivers/net/wireless",
)
SMALL_INITRD = """
mkdir -p "$1/etc/initramfs-tools/conf.d" "$1/usr/share/initramfs-tools/modules.d"
echo MODULES=list > "$1/etc/initramfs-tools/conf.d/small"
printf "virtio_pci\\nvirtio_blk\\next4\\ncrc32c_generic\\n" \
> "$1/usr/share/initramfs-tools/modules.d/guest"
"""
TEST_PACKAGES = ("pytest", "pytest-timeout", "pytest-trio", "hypothesis")
SITE_PACKAGES = f"opt/venv/lib/python{VERSION}/site-packages"
CODE = ("nefia", "tests", "tools", "benchmarks", "packaging", "docs", "contributing", "fixtures")

FILES = {
    f"{SITE_PACKAGES}/checkout.pth": "/opt/src\n",
    "etc/hostname": "guest\n",
    "etc/hosts": "127.0.0.1 localhost guest\n::1 localhost\n",
    "etc/resolv.conf": "",
    "etc/systemd/system/job.service": """\
[Unit]
Wants=dbus.service
After=dbus.service
FailureAction=poweroff-immediate

[Service]
ExecStart=sh -ec 'mount --mkdir /dev/vdb /opt/src; exec sh /opt/src/tests/kernel/init.sh'
Delegate=yes
TasksMax=infinity
""",
}
"""The guest boots into job.service. The rest is in init.sh, which needs no new disk."""
SETUP = """
/usr/local/bin/python3 -m venv --without-pip /opt/venv
/usr/local/bin/python3 -m compileall -q -j0 /opt/venv
printf '#!/opt/venv/bin/python\\nfrom nefia.cli import main\\nmain()\\n' > /usr/local/bin/nefia
printf '#!/bin/sh\\nexec /opt/venv/bin/python -m pytest "$@"\\n' > /usr/local/bin/pytest
chmod +x /usr/local/bin/nefia /usr/local/bin/pytest
# pytest rewrites its plugins' modules at their first import, which takes the guest 20 s.
echo 'import anyio, hypothesis.stateful, hypothesis.strategies' > /tmp/test_warm.py
echo 'def test(): pass' >> /tmp/test_warm.py
/usr/local/bin/pytest -qq -p no:cacheprovider /tmp/test_warm.py
systemd-machine-id-setup
systemctl --quiet disable nginx conntrackd ssh nfs-server smbd nmbd postgresql mariadb redis-server
"""


def debian() -> Path:
    """Return the root directory of a Debian system with its stock kernel."""
    return system(
        RELEASE,
        f"--include={','.join(PACKAGES.split())}",
        *(f"--dpkgopt=path-exclude=/lib/modules/*/kernel/{each}/*" for each in UNUSED_MODULES),
        f"--essential-hook={SMALL_INITRD}",
    )


def system_disk() -> Path:
    """Return a disk of Debian with nefia's dependencies. It is rebuilt only when those change."""
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    packages = (*dependencies, *TEST_PACKAGES)
    base = debian()
    recipe = repr((packages, DEVELOPMENT_LOCK.read_text(), FILES, SETUP, python.installation()))
    disk = base.with_name(f"{base.name}-{hashlib.sha256(recipe.encode()).hexdigest()[:8]}.img")
    with disk.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another guest may be building it.
        if disk.exists():
            return disk
        with tempfile.TemporaryDirectory(dir=base.parent) as name:
            root, unfinished = Path(name) / "root", Path(name) / "disk"
            with layer(base, root):
                _install(root, packages)
                _make_disk(root, unfinished, "4G")
            unfinished.rename(disk)
    return disk


def _install(root: Path, packages: tuple[str, ...]) -> None:
    pip = (sys.executable, "-m", "pip", "install", "-qq", "--no-compile", "-c", DEVELOPMENT_LOCK)
    for_guest = ("--only-binary=:all:", "--root-user-action=ignore")
    subprocess.run([*pip, *for_guest, "--target", root / SITE_PACKAGES, *packages], check=True)
    python.add_python(root)
    for name, text in FILES.items():
        (root / name).unlink(missing_ok=True)  # It may be a link that leads out of `root`.
        (root / name).write_text(text)
    subprocess.run(["chroot", root, "sh", "-ec", SETUP], check=True)


def code_disk(directory: Path, job: str) -> Path:
    """Return a new disk in `directory` with the current checkout, and `job` as the script to
    run.
    """
    root, disk = directory / "root", directory / "code.img"
    with layer(debian(), root):
        code = root / "opt/src"
        for name in CODE:
            shutil.copytree(ROOT / name, code / name, ignore=shutil.ignore_patterns("__pycache__"))
        for name in ("pyproject.toml", "README.md"):
            shutil.copy(ROOT / name, code)
        (code / "job").write_text(job)
        # The guest would take ten times as long. pytest compiles the test files by itself.
        compile_all = (sys.executable, "-m", "compileall", "-q", "-x", "/test_")
        subprocess.run([*compile_all, "-d", "/opt/src", code], check=True)
        _make_disk(code, disk, "256M")
    return disk


def _make_disk(content: Path, disk: Path, size: str) -> None:
    argv = ["mke2fs", "-q", "-t", "ext4", "-d", content, disk, size]
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)
