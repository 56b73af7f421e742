"""The `nefia` command. `main` is its entry point, and `root` its top-level group.

Each command or group has a module or package of its name. They share:

* `framework`: global options, requests to the daemon, and errors as exit codes.
* `options`, `completion`: common options, and shell completion of names.
* `help`: the examples, exit codes and similar commands with which a command's help ends.
* `output`, `paging`: tables, JSON, YAML and error messages.
* `node_client`, `processes`, `trial_tasks`: helpers for `bench`, `drill` and `dev`.

A command that only asks the daemon imports nothing heavier than click and the blocking client, so
that it starts quickly. Heavy imports are therefore inside functions, and a large group imports only
the command that runs (`framework.LazyCommands`).
"""

import gc
import os
import sys

IMPORTED_OBJECTS = 100_000
"""The garbage collector's threshold, which exceeds what any command's imports allocate.

Few of those objects are garbage. At the default of 700, collections would take a seventh of the
imports' time. The daemon lives long, so it collects between its imports by itself.
"""


def _ignore_python_path() -> None:
    """Take a service's PYTHONPATH out of this process's search path. Its children still get it.

    That path is for the service's own program, and a library in it can break nefia's. If nefia
    itself comes from there, as in a checkout, then so may its libraries, and the path stays.
    """
    import site

    given = {os.path.abspath(each) for each in os.environ["PYTHONPATH"].split(os.pathsep)}
    own = {*site.getsitepackages(), site.getusersitepackages(), os.path.dirname(os.__file__)}
    foreign = given - own
    if os.path.abspath(os.path.join(__file__, "../../..")) not in foreign:
        sys.path[:] = [each for each in sys.path if os.path.abspath(each) not in foreign]


def main() -> None:
    """Run the command in sys.argv and exit with its code."""
    gc.set_threshold(IMPORTED_OBJECTS)
    if os.environ.get("PYTHONPATH") and not sys.flags.ignore_environment:
        _ignore_python_path()
    if "daemon" in sys.argv[1:]:  # Before the imports, which take most of a daemon's start.
        from nefia.daemon.startup import defer_reloads

        defer_reloads()
    if not sys.stdin:
        from nefia.cli.closed_stdin import closed_stdin

        sys.stdin = closed_stdin()
    from nefia.cli.root import root

    try:
        root.main(prog_name="nefia")
    finally:
        gc.freeze()  # The exit would otherwise go through all that was imported, to collect it.
