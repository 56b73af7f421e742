"""Long tests on real daemons. Each belongs to a stage of `nox -s release`."""
