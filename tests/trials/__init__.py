"""Long tests on real daemons. Each file is a stage of `nox -s release`."""
