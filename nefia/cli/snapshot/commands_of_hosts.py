"""Says what a restore does with the commands that were waiting for their hosts."""

lazy from nefia.storage.snapshot.backup import Summary


def about_commands(summary: Summary) -> list[str]:
    """Return a sentence for the preview, or none if the snapshot has no such task."""
    if not summary.commands:
        return []
    return [
        f"Unfinished tasks for a host: {summary.commands}. They may have run since, so a worker "
        "with --ssh makes them dead, and does not start them. Check the hosts before a retry."
    ]
