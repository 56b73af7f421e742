"""The unit file that keeps a project's slice from starting without the lease.

Docker starts a container in a scope that requires its slice. The slice asserts that the guard has
opened its start gate, so no container can start on a standby, nor at a boot before nefia runs. That
is why the file is in /etc. `guard.kinds.systemd.GatedSlice` closes a slice that already runs.

All functions block.
"""

import shutil
from collections.abc import Collection, Iterator
from pathlib import Path

from nefia.base.atomic_files import write_atomically
from nefia.config.compose.engine import DockerFailed
from nefia.config.schema.compose import SLICE_PREFIX
from nefia.guard.kinds.systemd import GATES
from nefia.services.compose.containers import SLICE_LABEL, containers_with, forbid_restarts
from nefia.services.systemd_units import DROP_INS, OWNER, gated_slices, heading_of, owner_of


def unit_text(state_dir: Path, name: str) -> str:
    """Without its default dependencies, a shutdown does not stop it before the switchover."""
    return f"""{heading_of(state_dir)}
[Unit]
Description=nefia, containers that run only while it holds the lease for them
DefaultDependencies=no
AssertPathExists={GATES}/{name}
"""


def write_gates(state_dir: Path, slices: Collection[str]) -> None:
    """Give these slices their file, unless another daemon has. Raises OSError."""
    found = gated_slices(state_dir)
    for name in slices:
        text = unit_text(state_dir, name)
        if found.get(name) != text and not owner_of(state_dir, DROP_INS / name):
            write_atomically(DROP_INS / name, text.encode(), 0o644)


def remove_gate(name: str) -> None:
    """Remove a slice's file, and no container, volume or image. Raises DockerFailed and OSError.

    The containers first lose their restart policy. Otherwise Docker would start them at the next
    boot, on every machine that has ever led.
    """
    if shutil.which("docker"):  # Otherwise Docker has been removed first.
        for container in containers_with(SLICE_LABEL, name):
            forbid_restarts(container)
    (DROP_INS / name).unlink(missing_ok=True)


def remove_all_gates() -> Iterator[str]:
    """Remove the gates of all daemons, which have stopped. Yield a sentence for each that stays."""
    for path in DROP_INS.glob(f"{SLICE_PREFIX}*.slice"):
        try:
            if path.read_text().startswith(OWNER):
                remove_gate(path.name)
        except (OSError, DockerFailed) as error:
            yield (
                f"{path} stays, or its containers could start on every machine: {error}. Run "
                "docker update --restart=no on the project's containers, and then delete that file."
            )
