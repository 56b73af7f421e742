"""Recognizes failures of commands that the sandbox of nefia-guard.service has probably caused."""

from __future__ import annotations

import re

# Each pattern matches an error text of libc, and maps to the settings that cause it:
# systemd.exec(5).
_SIGNS = {
    r"Read-only file system": "ProtectSystem=strict; add ReadWritePaths=",
    r"Address family not supported": "RestrictAddressFamilies=",
    r"no new privileges": "NoNewPrivileges=",
    r"Operation not permitted": "CapabilityBoundingSet=, SystemCallFilter= or DevicePolicy=",
    r"^(?=.*(?<![\w/])/(home|root)/).*(No such file|not found|Permission denied)": "ProtectHome=",
    r"^(?=.*(?<![\w/])(/var)?/tmp/).*(No such file|not found)": "PrivateTmp=",
}


def hint(output: str, unit: str) -> str:
    """Return a clause to append to the error; empty without a sign in `output`, or a `unit`."""
    for sign, settings in _SIGNS.items() if unit else ():
        if re.search(sign, output, re.MULTILINE):
            return (
                f"; the likely cause is the sandbox of {unit} ({settings}): change it with "
                f"systemctl edit {unit}, or run the program as kind: systemd"
            )
    return ""
