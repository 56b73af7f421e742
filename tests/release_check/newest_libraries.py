"""Run pytest with the newest libraries instead of the locked ones. The arguments are pytest's.

python -m tests.release_check.newest_libraries tests/base
"""

import os
import subprocess
import sys
import tempfile

UV = (sys.executable, "-m", "uv", "--quiet")


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="nefia-python-") as venv:
        subprocess.run([*UV, "venv", "--python", sys.executable, venv], check=True)
        os.chmod(venv, 0o755)  # Some tests run nefia as another user.
        install = (*UV, "pip", "install", "--python", venv)
        # Some tests install an earlier release with uv.
        subprocess.run([*install, "uv", "--editable", ".", "--group", "test"], check=True)
        os.environ["PATH"] = f"{venv}/bin:{os.environ['PATH']}"
        return subprocess.run([f"{venv}/bin/python", "-m", "pytest", *sys.argv[1:]]).returncode


if __name__ == "__main__":
    sys.exit(main())
