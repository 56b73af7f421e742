"""Ways in which people's scripts start their work, most of which leave the script's process group.

`$WORK` stands for a program that takes long. Each line waits for it, unless it is in `BACKGROUND`.
"""

FOREGROUND = {
    "plain": "$WORK",
    "pipeline": "$WORK | cat",
    "timeout": "timeout 1h $WORK",
    "setsid": "setsid --wait $WORK",
    "su -c": 'su root -c "$WORK"',
    "job control": 'bash -c "set -m; $WORK & wait"',
}
IN_GROUP = {
    "&": "$WORK &",
    "nohup": "nohup $WORK >/dev/null 2>&1 &",
}
DAEMONS = {
    "daemon": "setsid --fork $WORK >/dev/null 2>&1",
    "daemon, env -i": "env -i setsid --fork $WORK >/dev/null 2>&1",
}
DETACHED = {"timeout &": "timeout 1h $WORK &", **DAEMONS}
"""They leave the process group. Only the daemons leave the session too."""
BACKGROUND = IN_GROUP | DETACHED
SCRIPTS = FOREGROUND | BACKGROUND
