"""The bash script with which the guard creates a tunnel's link and runs the hooks of its file.

nefia does not run wg-quick, which is slow with many peers, cannot give a peer its last endpoint,
and under AppArmor cannot run in the guard's sandbox. The hooks find what wg-quick gives them: its
variables and functions, a subshell each, and the order of its newest version.

The guard calls the script with a *stage* as its argument: `create`, `post-up`, `pre-down` or
`post-down`. The script leaves notes in files beside itself. `.port` has the port that the tunnel
listens on after PostUp, and `.pre-down` says that PreDown has run.
"""

import os
from shlex import join, quote

from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile, is_name_server
from nefia.guard.ipc import HubFacts
from nefia.guard.kinds.link_owner import MARK
from nefia.guard.kinds.wireguard import CREATE, POST_DOWN, POST_UP, PRE_DOWN

_FUNCTIONS = r"""
shopt -s extglob
set -o pipefail
export LC_ALL=C
# As under wg-quick@.service. With the guard's 077, only root could read a new resolv.conf.
umask 022
cmd() { "$@"; }
die() { echo "$*" >&2; exit 1; }
# A hook may call wg-quick's functions, such as add_route. Few do, and loading them at each stage
# would add 20 ms to a switchover. bash runs this in a subshell.
command_not_found_handle() {
    unset -f command_not_found_handle
    local path
    path=$(type -P wg-quick) &&
        eval "$(sed -n '/^[a-z_]*() {$/,/^}$/p' "$path"; declare -f cmd die)"
    "$@"
}
must_run() {
    (set -e; eval "$2")
    (($? == 0)) || die "$1 failed"
}
may_run() { (eval "$2") || echo "$1 failed" >&2; }
add_link() {
    local userspace=${WG_QUICK_USERSPACE_IMPLEMENTATION:-wireguard-go} said
    said=$(ip link add dev "$INTERFACE" type wireguard 2>&1) && return
    [[ -e /sys/module/wireguard ]] && die "$INTERFACE cannot be created: $said"
    command -v "$userspace" >/dev/null ||
        die "$INTERFACE cannot be created ($said), and $userspace is not installed"
    "$userspace" "$INTERFACE" || die "$userspace failed"
}
create_link() {
    add_link
    ip link set dev "$INTERFACE" alias "$NEFIA_MARK" || die "$INTERFACE cannot be marked"
}
# Older versions of wg-quick run PreUp first, so it may delete the link as if it were left over.
restore_link() {
    ip link show dev "$INTERFACE" &>/dev/null && return
    # wireguard-go removes its socket when it ends, and until then a new one cannot start.
    for _ in {1..100}; do [[ -S /var/run/wireguard/$INTERFACE.sock ]] && sleep 0.01; done
    create_link
}
# Debian's resolvconf puts the name servers of interfaces called tun* first.
dns_name() {
    [[ -f /etc/resolvconf/interface-order && ! -L $(type -P resolvconf) ]] && echo -n tun.
    echo "$INTERFACE"
}
"""


def build_hook_script(config: WireguardConfig, hub: TunnelFile) -> HubFacts:
    """Compose the script, and the other facts that the guard needs from a tunnel's file."""
    servers = [each for each in hub.dns if is_name_server(each)]
    domains = [each for each in hub.dns if each not in servers]
    variables = {
        "INTERFACE": quote(config.interface),
        "CONFIG_FILE": quote(str(config.config)),
        "NEFIA_MARK": MARK,
        "MTU": hub.mtu or "",
        "TABLE": "" if hub.table == "auto" else quote(hub.table),
        "ADDRESSES": f"({join(map(str, hub.addresses))})",
        "DNS": f"({join(servers)})",
        "DNS_SEARCH": f"({join(domains)})",
    }

    def run(how: str, name: str, hooks: tuple[str, ...]) -> list[str]:
        """Return a line for each hook. `how` is the bash function `must_run` or `may_run`."""
        lines = [hook.replace("%i", config.interface) for hook in hooks]
        # A hook may hold a secret, so messages name it by its number.
        numbered = enumerate(lines, 1)
        return [join([how, f"{name} {n} of {len(lines)}", line]) for n, line in numbered]

    set_dns, unset_dns = _dns_commands(servers, domains)
    # PreDown may undo a rule of PostUp. If fencing has skipped it, it runs before PostDown.
    pre_down = ["pre_down"] if hub.pre_down else []
    stages = {
        CREATE: ["create_link", *run("must_run", "PreUp", hub.pre_up)],
        POST_UP: [*set_dns, *run("must_run", "PostUp", hub.post_up)],
        PRE_DOWN: pre_down,
        POST_DOWN: [*pre_down, *unset_dns, *run("may_run", "PostDown", hub.post_down)],
    }
    if hub.pre_up:
        stages[CREATE].append("restore_link")
    elif os.path.exists("/sys/module/wireguard"):
        stages[CREATE] = []  # The guard then needs neither bash nor ip.
    if hub.post_up:
        stages[POST_UP].append('echo "$(wg show "$INTERFACE" listen-port)" > "$0.port"')
    script = [
        *(f"{name}={value}" for name, value in variables.items()),
        _FUNCTIONS,
        'pre_down() { [[ -e "${0%.*}.pre-down" ]] && return',
        *run("may_run", "PreDown", hub.pre_down),
        ': > "${0%.*}.pre-down"; }',
        "case $1 in",
        *("\n".join([f"{stage})", *lines, ";;"]) for stage, lines in stages.items()),
        "esac\n",
    ]
    in_use = tuple([stage for stage, lines in stages.items() if lines])
    return HubFacts(listen_port=hub.listen_port, script="\n".join(script), stages=in_use)


def _dns_commands(servers: list[str], domains: list[str]) -> tuple[list[str], list[str]]:
    """Return the commands that set the name servers, and those that remove them."""
    if not servers:
        return [], []
    lines = [f"nameserver {each}" for each in servers]
    if domains:
        lines.append(f"search {' '.join(domains)}")
    add = f"printf '%s\\n' {join(lines)} | resolvconf -a \"$(dns_name)\" -m 0 -x"
    return [f"{add} || die 'resolvconf failed'"], ['resolvconf -d "$(dns_name)" -f']
