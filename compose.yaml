# One node of nefia. Start it on each machine; docs/start/containers.md has the steps.

services:
  nefia:
    container_name: nefia
    image: ${NEFIA_IMAGE:-localhost/nefia}:0.12.0
    # No start asks a registry, which may be down just when it matters. A checkout builds the image
    # if the machine lacks it.
    pull_policy: never
    build:
      context: .
      dockerfile: Containerfile
    # The virtual IP and the tunnel belong to the machine's own network.
    network_mode: host
    volumes:
      - data:/data
      # It tells whether this machine forwards only for the hub, or is meant to be a router.
      - /etc/sysctl.d:/etc/sysctl.d:ro
    # A file outside the volume would be lost in an upgrade, so writing one fails at once.
    read_only: true
    tmpfs:
      - /run:mode=755
      - /tmp
    devices:
      - /dev/net/tun:/dev/net/tun  # for wireguard-go
    cap_drop:
      - ALL
    cap_add:
      - NET_ADMIN         # addresses, links, nftables and conntrack
      - NET_RAW           # announces a virtual IP
      - NET_BIND_SERVICE  # the portal's ports 80 and 443
      - SETUID            # the portal and your commands run as other users,
      - SETGID
      - CHOWN             # own sockets and files that nefia manages,
      - DAC_OVERRIDE
      - FOWNER
      - KILL              # and are stopped
      - IPC_LOCK          # the guard waits neither for swap
      - SYS_NICE          # nor behind a busy command
    security_opt:
      - no-new-privileges
    # Niceness counts only within the container. This is about the CPUWeight= of nefia's units.
    cpu_shares: 26000
    # nefia's units have -900. With that, an engine that lacks CAP_SYS_RESOURCE starts no container.
    oom_score_adj: ${NEFIA_OOM_SCORE_ADJ:-0}
    restart: always
    # A leader first lets its workers finish their jobs, within 10 minutes. Then it hands over,
    # within 10 s, to which each other service may add its stop_timeout (10 s).
    stop_grace_period: 12m
    logging:
      driver: json-file
      options:
        max-size: 50m
    healthcheck:
      # --check would also fail for a fault of another node, which no restart of this one repairs.
      test: nefia cluster status
      interval: 30s
      timeout: 10s
      retries: 2

volumes:
  data:
    # Without a name, a checkout in another directory would start with an empty volume.
    name: nefia
