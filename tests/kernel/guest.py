"""Runs a shell script on Debian's own kernel, in qemu: software emulation, no network device."""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.kernel.image import code_disk, debian, system_disk

STATUS_LINE = "guest-exit-status "
"""init.sh prints it after the job."""
NO_STATUS = 99
OWN_TIME = "-icount shift=0,sleep=off -rtc clock=vm"
"""The guest's clocks advance by a nanosecond for each instruction, and skip its idle time.

So it sees a processor of 1 GHz, however slow the emulation is, and however busy its host.
"""
MACHINE = (
    f"-accel tcg {OWN_TIME} -cpu qemu64 -smp 1 -m 3072 -device virtio-rng-pci "
    "-nic none -display none -monitor none -no-reboot"
)
KERNEL_OPTIONS = (
    "root=/dev/vda rw console=ttyS0 quiet panic=-1 mitigations=off systemd.unit=job.service "
    "tsc=reliable clocksource=tsc "  # The kernel would otherwise choose the slow, emulated HPET.
    "norandmaps"  # qemu translates a library again for each address at which it is loaded.
)


def run_in_guest(job: str, seconds: float) -> int:
    """Print the script's output and return its exit status. Writes to the disks are discarded."""
    with tempfile.TemporaryDirectory(prefix="nefia-guest-") as name:
        code, console = code_disk(Path(name), job), Path(name) / "console"
        qemu = _qemu((system_disk(), code), console)
        status = _follow(["timeout", "--foreground", str(seconds), *qemu])
        if status is not None:
            return status
        if console.exists():
            print(console.read_text(errors="replace")[-4000:], file=sys.stderr)
        print(f"The guest crashed, or took more than {seconds:g} s.", file=sys.stderr)
        return NO_STATUS


def _follow(argv: list[str]) -> int | None:
    """Run qemu and print its output until the job's exit status arrives."""
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(
        argv, text=True, errors="replace", start_new_session=True, **pipes
    ) as qemu:
        try:
            for line in qemu.stdout:
                if line.startswith(STATUS_LINE):
                    return int(line.removeprefix(STATUS_LINE))
                print(line, end="", flush=True)
        finally:
            qemu.terminate()
    return None


def _qemu(disks: tuple[Path, ...], console: Path) -> list[str]:
    boot = debian() / "boot"
    return [
        "qemu-system-x86_64",
        *MACHINE.split(),
        *("-kernel", str(next(boot.glob("vmlinuz-*")))),
        *("-initrd", str(next(boot.glob("initrd.img-*")))),
        *("-append", KERNEL_OPTIONS),
        *("-serial", f"file:{console}", "-serial", "stdio"),
        *(w for disk in disks for w in ("-drive", f"file={disk},format=raw,if=virtio,snapshot=on")),
    ]
