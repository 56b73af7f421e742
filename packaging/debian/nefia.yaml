# The configuration of nefia. With only comments, the daemon runs as a single node without a cluster.
#
# To join a cluster, leave this file as it is. Run `nefia cluster invite ID` on a member, and the command
# that it prints here. That command writes this file.
#
# On the first machine of a WireGuard hub, run `nefia setup`, which writes this file too.
# For other services, uncomment the lines below, put in the machine's name and address, and run
#     nefia cluster init --tls
# Then, on every machine:
#     systemctl enable --now nefia
#
# All keys: /usr/share/doc/nefia/docs/reference/configuration.md

#cluster:
#  enabled: true
#  node_id: "node-1"                   # unique in the cluster
#  bind_addr: "0.0.0.0:9700"           # where it listens
#  advertise_addr: "10.99.0.1:9700"    # what the others dial

# What the leader runs, in this order. `join` copies this to the other machines, with the files that it names.
#services:
#  - name: office
#    kind: address
#    address: "10.99.0.10/24"
#    interface: eth0
#  - name: wg0
#    kind: wireguard
#    config: /etc/wireguard/wg0.conf
#    source: "10.99.0.10"              # the tunnel sends from the virtual IP
