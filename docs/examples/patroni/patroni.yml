# patroni.yml becomes /etc/patroni/config.yml
scope: shop
name: @NAME@
etcd3:
  hosts: [192.0.2.1:2379, 192.0.2.2:2379, 192.0.2.3:2379]
  protocol: https
  cacert: /etc/patroni/etcd.crt
  cert: /etc/patroni/etcd.crt
  key: /etc/patroni/etcd.key
restapi:
  listen: 0.0.0.0:8008             # nefia asks at 127.0.0.1
  connect_address: @ADDRESS@:8008
  authentication: {username: patroni, password: "@API_PASSWORD@"}
bootstrap:
  initdb: [data-checksums, {encoding: UTF8}, {locale: C.UTF-8}]
  dcs:                             # change these later with patronictl edit-config
    ttl: 20                        # a dead primary is replaced after this many seconds
    loop_wait: 2
    retry_timeout: 9
    synchronous_mode: true         # only a replica that has every commit is promoted
    synchronous_mode_strict: true  # no commit is acknowledged until a replica has it
    postgresql: {use_pg_rewind: true}
postgresql:
  listen: 0.0.0.0:5432             # also at the virtual IP, which comes later
  connect_address: @ADDRESS@:5432
  bin_dir: /usr/lib/postgresql/@VERSION@/bin
  data_dir: /var/lib/postgresql/patroni
  use_unix_socket: true
  parameters: {unix_socket_directories: /var/run/postgresql}
  basebackup: {checkpoint: fast}
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator, password: "@REPLICATION_PASSWORD@"}
    rewind: {username: rewinder, password: "@REPLICATION_PASSWORD@"}
  pg_hba:
    - local all all peer
    - host all all 127.0.0.1/32 scram-sha-256
    - host all all 192.0.2.0/24 scram-sha-256
    - host replication replicator 127.0.0.1/32 scram-sha-256
    - host replication replicator 192.0.2.0/24 scram-sha-256
