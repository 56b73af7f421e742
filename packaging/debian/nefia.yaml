# The configuration of nefia. With comments alone, as here, the daemon is a single node without a cluster.
#
# A machine that joins a cluster: leave this file as it is. `nefia cluster invite ID`, on a member, prints
# the line to run here. It writes this file.
#
# The first machine: take the # off the lines below, put in its name and address, and run
#     nefia cluster init --tls
# Then, on every machine:
#     systemctl enable --now nefia
#
# All keys: https://github.com/nefia/nefia/blob/main/docs/configuration.md

#cluster:
#  enabled: true
#  node_id: "node-1"                   # unique in the cluster
#  bind_addr: "0.0.0.0:9700"           # where it listens
#  advertise_addr: "10.99.0.1:9700"    # what the others dial

# What the leader runs, in this order. `join` brings it to the other machines, with the files it names.
#services:
#  - name: office
#    kind: address
#    address: "10.99.0.10/24"
#    interface: eth0
#  - name: wg0
#    kind: wireguard
#    config: /etc/wireguard/wg0.conf
#    source: "10.99.0.10"              # the tunnel sends from the floating address
