#!/bin/sh
# make-secrets.sh writes etcd's key and certificate, and Patroni's passwords. Run it once.
set -eu
umask 077
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650 \
    -subj /CN=etcd -keyout etcd.key -out etcd.crt \
    -addext subjectAltName=IP:192.0.2.1,IP:192.0.2.2,IP:192.0.2.3
openssl rand -hex 24 > replication.password
openssl rand -hex 24 > api.password
