"""The check of a release, `nox -s release`: everything that `.ci/run` leaves out, in stages."""
