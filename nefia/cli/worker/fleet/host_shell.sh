# The functions that `nefia queue work --ssh` gives to the `sh` on a host. host_shell.py explains
# the files of a run, and makes the calls. Lines of comment are not sent.
#
# This runs in dash, bash and busybox. Each name begins with "_", so that it overwrites nothing in
# the login's environment. `true >FILE` makes a file, since a failed `: >FILE` would end the shell.
# The worker sets $_marker, $_kept_bytes, $_kept_days and $_grace_seconds.

exec 3>&1 >/dev/null 2>&1
read -r _boot </proc/sys/kernel/random/boot_id || _boot=$(sysctl -n kern.boottime)
_user=${USER:-$(id -u)}
# A start-up file may export any SHELL, so that counts only for a user who is not listed.
_login_shell=$(getent passwd "$_user" || grep "^$_user:" /etc/passwd)
_login_shell=${_login_shell##*:}
[ -x "$_login_shell" ] || _login_shell=${SHELL:-sh}

_say() {
    printf '%s%s\n' "$_marker" "$*" >&3
}

_greet() {
    _say boot "$_boot"
    _say end
}

# Calls a function with each $_store, until it succeeds. Logind deletes /run/user at a logout, so
# that is no store. /dev/shm is for a host whose only disk is full. The home does not come first,
# since `grep -R ~` would wait for ever on a run's named pipe.
_in_stores() {
    for _store in "/var/tmp/nefia-fleet-$_user" "$HOME/.nefia-fleet" "/tmp/nefia-fleet-$_user" \
        "/dev/shm/nefia-fleet-$_user"; do
        "$@" && return
    done
    return 1
}

_is_own_store() {
    [ -O "$_store" ] && [ ! -h "$_store" ]
}

_find() {
    _run=$_store/run-$1
    _is_own_store && [ -p "$_run/live" ]
}

# A write to a pipe succeeds only if somebody has it open for reading. Descriptor 8 keeps the
# opening from blocking.
_is_running() {
    [ -p "$_run/live" ] && (trap '' PIPE; exec 8<>"$_run/live" >"$_run/live" 8<&-; echo)
}

_take_mark() {
    set -C
    true >"$_run/mark"
    set +C -- "$?"
    return "$1"
}

# Preparing and removing a run.

_prepare() {
    if _in_stores _make "$1"; then _say files; else _run=; fi
    _greet
}

_make() {
    _run=$_store/run-$1
    [ -e "$_store" ] || mkdir -m 700 "$_store"
    _is_own_store && mkdir -m 700 "$_run" || return
    mkfifo "$_run/live" && printf "%${_kept_bytes}s" '' >"$_run/room" && return
    _remove
    return 1
}

# The pipe goes first, so that nobody takes what is left for a run that has not begun.
_remove() {
    rm -rf "$_run/live" "$_run"
}

_release() {
    _in_stores _find "$1" && _remove
}

_sweep() {
    set -- "$_store"/run-*
    if _is_own_store && [ -e "$1" ]; then
        find "$@" -prune -mtime "+$((_kept_days - 1))" | while read -r _run; do
            _is_running || _remove
        done
    fi
    return 1
}

# Running a command. It stays in the foreground, because `&` would make it ignore SIGINT. Without a
# terminal, sshd signals nobody when the connection is lost.

_start() {
    _execute "$@" | (_keep_output)
    _report
}

_execute() {
    if [ -n "$_run" ] && ! _begin; then
        _say declined
        return
    fi
    command -v setsid >/dev/null || set -m
    (_become_command "$@") 2>&1 9>&-
    _code=$?
    if [ -n "$_run" ]; then
        _await_stop
        true >"$_run/exit.$_code"
    fi
    exec 9>&-
    _say exit "$_code"
}

# The pipe is open before the mark is taken, so whoever finds the mark can wait for the end.
_begin() {
    [ -p "$_run/live" ] || return
    exec 9<>"$_run/live"
    _take_mark && [ -p "$_run/live" ] && true >"$_run/begun"
}

# The arguments are the shell, the directory, the time limit, the command, and then NAME=VALUE.
_become_command() {
    { read -r _pid _rest </proc/self/stat; } 2>/dev/null || _pid=$(exec sh -c 'echo $PPID')
    [ -z "$_run" ] || { true >"$_run/pid.$_pid"; } 2>/dev/null
    [ -z "$2" ] || cd "$2" || exit 125
    [ -z "$3" ] || (exec >/dev/null 2>&1; _limit_time "$3" &)
    _shell=${1:-$_login_shell}
    _command=$4
    shift 4
    export "$@"
    command -v setsid >/dev/null && exec setsid "$_shell" -c "$_command" 3>&-
    exec "$_shell" -c "$_command" 3>&-
}

# Each file takes $_kept_bytes reads of 1 to 64 bytes, so the newest two have enough of the output,
# and the three that exist are bounded. Unlike `tail`, dd holds nothing back while a daemon keeps
# the pipe open. Without a file, the output goes to the connection, and after that nowhere.
_keep_output() {
    trap '' PIPE
    _number=1000000000
    _skipped=0
    while [ -n "$_run" ] && dd bs=64 count="$_kept_bytes" >"$_run/out.$_number"; do
        [ -e "$_run/out.$_number" ] || break
        if [ ! -s "$_run/out.$_number" ]; then
            true >"$_run/drained"
            return
        fi
        _old=$_run/out.$((_number - 2))
        if [ -e "$_old" ]; then
            _skipped=$((_skipped + $(wc -c <"$_old")))
            rm -f "$_old"
            echo "$_skipped" >"$_run/skipped"
        fi
        _number=$((_number + 1))
    done
    if [ -n "$_run" ]; then
        _say spilled
        _print_output
        rm -f "$_run/room" "$_run"/out.*
        true >"$_run/spilled"
    fi
    cat >&3 || exec cat
}

# Stopping a command. It has a session of its own, which only a daemon leaves.

_limit_time() {
    trap '' PIPE
    _seconds=$1
    while [ "$_seconds" -gt 0 ]; do
        sleep 1
        kill -0 "$_pid" || return
        _seconds=$((_seconds - 1))
    done
    _stop limit
}

_cancel() {
    while _is_running; do
        _read_pid && _stop cancel && return
        sleep 1
    done
}

# A command that the user may not signal, as behind sudo, does not count as stopped.
_stop() {
    _find_targets || return
    for _target in $_targets; do kill -0 "$_target" && break; done || return
    if [ -n "$_run" ]; then true >"$_run/stop.$1"; else _say stop "$1"; fi
    kill -TERM $_targets
    _seconds=$_grace_seconds
    while _find_targets; do
        [ "$_seconds" -gt 0 ] || kill -KILL $_targets
        sleep 1
        _seconds=$((_seconds - 1))
    done
}

# A stopped command has ended only when all its processes have.
_await_stop() {
    set -- "$_run"/stop.*
    [ -e "$1" ] && _read_pid || return
    while _find_targets; do sleep 1; done
}

_read_pid() {
    set -- "$_run"/pid.*
    _pid=${1##*.}
    [ -e "$1" ]
}

# Sets $_targets to the process groups in the session of $_pid. `timeout`, for one, makes a group.
_find_targets() {
    _targets=
    for _stat in /proc/[0-9]*/stat; do
        read -r _line <"$_stat" || continue
        set -- ${_line##*") "}
        [ "$4" = "$_pid" ] && [ "$1" != Z ] || continue
        case "$_targets " in *" -$3 "*) ;; *) _targets="$_targets -$3" ;; esac
    done
    [ -z "$_targets" ] || return 0
    [ ! -e /proc/self/stat ] && kill -0 "-$_pid" && _targets=-$_pid && return
    kill -0 "$_pid" && _targets=$_pid
}

# Collecting a result. Whoever takes the mark here has made sure that the command never begins.

_collect() {
    if _in_stores _find "$1"; then
        _take_mark
        # Once this shell waits on the pipe, a dead command would seem to run, with a stale pid.
        if [ -n "$2" ] && _is_running; then (_cancel 3>&- &); fi
        (exec 8<>"$_run/live" <"$_run/live" 8>&-; exec cat)
        # A daemon keeps the output open, so the command's last lines may be on their way.
        [ -e "$_run/drained" ] || [ ! -e "$_run/begun" ] || sleep 1
    else
        _run=
    fi
    _report
}

_report() {
    _say report
    if [ -n "$_run" ]; then
        for _file in "$_run"/*; do
            _name=${_file##*/}
            case $_name in
                exit.* | stop.*) _say "${_name%.*}" "${_name#*.}" ;;
                mark | begun | spilled) _say "$_name" ;;
            esac
        done
        _print_output
        [ ! -p "$_run/live" ] || _say files
    fi
    _say end
}

_print_output() {
    read -r _skipped <"$_run/skipped" && _say skipped "$_skipped"
    set -- "$_run"/out.*
    [ ! -s "$1" ] || cat "$@" >&3
}
