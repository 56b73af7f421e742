#!/bin/sh
# set-up.sh NAME ADDRESS starts etcd and Patroni on this server.
set -eu
umask 077
name=$1
address=$2
version=$(ls /usr/lib/postgresql | sort -n | tail -n 1)

fill_in() {
    sed -f - "$1" <<END
s/@NAME@/$name/
s/@ADDRESS@/$address/
s/@VERSION@/$version/
s/@API_PASSWORD@/$(cat api.password)/
s/@REPLICATION_PASSWORD@/$(cat replication.password)/
END
}

# Debian has started a PostgreSQL of its own, which has the port. Its data stays where it is.
systemctl mask --now postgresql

install -d -m 755 /etc/etcd
install -o etcd -m 600 etcd.key etcd.crt /etc/etcd
fill_in etcd.env > /etc/default/etcd

install -o postgres -m 600 etcd.key etcd.crt /etc/patroni
fill_in patroni.yml > /etc/patroni/config.yml
chown postgres /etc/patroni/config.yml

# etcd is ready only once a second server has started it too.
systemctl restart --no-block etcd patroni
