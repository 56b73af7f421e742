"""What the services' commands print, on its way into the log and to `nefia service logs`.

A command may print as fast as it can, and the log may be blocked, but neither may hold up the guard
or the command. So reading is cheap and never waits. Masking and formatting are not cheap, and are
done only for the lines that somebody gets to see.

* `reader` reads the commands' pipes, in short turns of the guard's loop.
* `lines` splits what it has read into lines.
* `log_queue` holds the lines that wait for the log, and counts those beyond its rate.
* `tail` keeps each service's last lines, whether they have reached the log or not.
"""
