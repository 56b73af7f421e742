"""What the packages are made of."""

import tomllib

from tests import ROOT

PACKAGING = ROOT / "packaging"
LOCK = PACKAGING / "requirements.txt"
[BUILD_TOOL] = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
"""The requirement that pip installs in order to build nefia."""
INSTALLED = {
    "share/man/man1/nefia.1": "nefia.1",
    "share/bash-completion/completions/nefia": "completions/nefia.bash",
    "share/zsh/site-functions/_nefia": "completions/nefia.zsh",
    "share/fish/vendor_completions.d/nefia.fish": "completions/nefia.fish",
    **{
        f"share/nefia/{name}": name
        for name in (
            "nefia.service",
            "nefia-guard.service",
            "nefia-stop-order.service",
            "nefia-files.socket",
            "nefia-files@.service",
            "needrestart.conf",
            "prometheus-alerts.yaml",
            "grafana-dashboard.json",
        )
    },
}
"""The installed files, each with its source in packaging/."""
