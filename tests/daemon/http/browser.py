"""Runs a page in headless Chromium."""

import shutil
import subprocess
from pathlib import Path

BROWSER = shutil.which("chromium") or shutil.which("chromium-browser")
BROWSER_SECONDS = 60
LOOK_MS = 3000
"""How long the page runs, in virtual time, before its DOM or a screenshot is taken."""


def browse(url: str, profile: Path, *options: str) -> str:
    command = [
        str(BROWSER),
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--hide-scrollbars",
        f"--user-data-dir={profile / 'browser'}",
        f"--virtual-time-budget={LOOK_MS}",
        *options,
        url,
    ]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=BROWSER_SECONDS, check=False
    )
    assert done.returncode == 0, done.stderr[-2000:]
    assert "Page load failed" not in done.stderr, done.stderr[-2000:]
    return done.stdout
