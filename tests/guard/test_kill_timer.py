"""The timer by which the kernel kills a process."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.realtime

DO = (
    "import math, os, signal, time; from nefia.linux.syscalls import KillTimer, boottime; "
    "timer = KillTimer(); timer.set(boottime() + 0.2); {}"
)


@pytest.mark.parametrize(
    ("then", "code"),
    [
        ("os.kill(os.getpid(), signal.SIGSTOP)", -signal.SIGKILL),
        ("10 ** 10 ** 8", -signal.SIGKILL),  # This holds the GIL for half a minute.
        ("timer.set(-math.inf); time.sleep(60)", -signal.SIGKILL),
        ("timer.set(boottime() + 60); time.sleep(0.4)", 0),
        ("timer.set(math.inf); time.sleep(0.4)", 0),
        ("timer.close(); time.sleep(0.4)", 0),
    ],
)
def test_the_timer_kills_the_process_whatever_it_does(then: str, code: int) -> None:
    done = subprocess.run([sys.executable, "-c", DO.format(then)], check=False, timeout=30)
    assert done.returncode == code
