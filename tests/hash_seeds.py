"""Checks that a program's output does not depend on the process's `str` hash seed."""

import os
import subprocess
import sys

from tests import ROOT


def printed_under_hash_seeds(program: str, hash_seeds: tuple[int, ...] = (1, 2)) -> set[str]:
    """Run `program` under each seed and return its distinct outputs: one if it is deterministic.

    The processes run concurrently. Raises CalledProcessError if one of them fails.
    """
    running = [_start(program, hash_seed) for hash_seed in hash_seeds]
    try:
        return {_printed(process) for process in running}
    finally:
        for process in running:
            process.kill()
            process.wait()


def _start(program: str, hash_seed: int) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", program],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def _printed(process: subprocess.Popen[str]) -> str:
    stdout, stderr = process.communicate()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, "program", stdout, stderr)
    return stdout
