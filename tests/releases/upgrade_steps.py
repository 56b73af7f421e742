"""What the upgrade page asks an operator to change in the last release's configuration."""

from nefia.config.schema.data import DATA_KEYS


def upgraded(values):
    """Take the upgrade's step for a unit or a project that does not say where its data is."""
    for service in values.get("services", []):
        if service["kind"] in ("systemd", "compose") and service.keys().isdisjoint(DATA_KEYS):
            service["accept_local_data"] = []
    return values
