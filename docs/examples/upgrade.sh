#!/bin/sh
# upgrade.sh [--yes] PACKAGE HOST...
set -eu
is_confirmed=
if [ "$1" = --yes ]; then is_confirmed=yes; shift; fi
package=$1
shift

all_well() {
    for node; do
        tries=60
        until said=$(ssh "$node" nefia cluster status --check 2>&1); do
            [ $((tries -= 1)) -gt 0 ] || { echo "$node: $said" >&2; exit 1; }
            sleep 1
        done
    done
}

# Runs a command on $host, and shows its output only if it fails.
on_host() {
    said=$(ssh "$host" "$@" 2>&1) || { echo "$host: $said" >&2; return 1; }
}

deb=/var/cache/apt/nefia.deb
order= refused= undecided=
for host; do
    ssh "$host" "cat > $deb" < "$package"
    if on_host "dpkg-deb --control $deb $deb.d && sh $deb.d/check"
    then echo "$host: $said"
    else refused="$refused $host"
    fi
    case $is_confirmed:$said in :*'Before the upgrade:'*) undecided=yes ;; esac
    on_host rm -rf $deb.d
    if ssh "$host" nefia cluster status -o json | grep -q '"is_leader": *true'
    then order="$order $host"
    else order="$host $order"
    fi
done
[ -z "$refused" ] || { echo "The new version refuses$refused. Nothing was changed." >&2; exit 1; }
[ -z "$undecided" ] || { echo "Nothing was changed. Take the steps above, and add --yes." >&2; exit 1; }

for host in $order; do
    all_well "$@"
    echo "upgrading $host"
    # The package stops and starts both units. --force-confold keeps your nefia.yaml without asking.
    on_host DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        -o Dpkg::Options::=--force-confold $deb
done
echo "All hosts are upgraded."
all_well "$@"
