"""`nefia queue work --ssh`, which runs each task's command on its host. Begin at `host_command`."""
