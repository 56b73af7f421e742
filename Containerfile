# One node of nefia. compose.yaml builds and runs it, and docs/start/containers.md has the steps.

# Any image of Debian 12 or later whose python3 is Python 3.15 will do.
ARG BASE=docker.io/library/python:3.15-slim

FROM $BASE AS system
# iptables admits the tunnel where Docker or ufw drop forwarded packets, and nft reads the host's
# other chains. wireguard-go is for a kernel without WireGuard. dnsmasq answers the devices' DNS.
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        ca-certificates dnsmasq-base iproute2 iptables nftables tini wireguard-go wireguard-tools \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --user-group --home-dir /nonexistent --shell /usr/sbin/nologin nefia-portal

FROM system AS build
RUN python3 -m venv /usr/local/lib/nefia
ENV PATH=/usr/local/lib/nefia/bin:$PATH PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
COPY packaging/requirements.txt /
# The lock is complete.
RUN pip install --quiet --no-deps --require-hashes --requirement /requirements.txt
COPY . /checkout
RUN pip install --quiet --no-deps /checkout && pip uninstall --quiet --yes pip

FROM system
COPY --from=build /usr/local/lib/nefia /usr/local/lib/nefia
# All that a node keeps is in one volume. The links give it the paths that the manual names.
RUN ln -s /usr/local/lib/nefia/bin/nefia /usr/local/bin/nefia \
    && mkdir -m 755 /data /data/config \
    && mkdir -m 700 /data/state /data/wireguard \
    && rm -rf /etc/wireguard \
    && ln -s /data/config /etc/nefia \
    && ln -s /data/state /var/lib/nefia \
    && ln -s /data/wireguard /etc/wireguard
VOLUME /data
# A relative path in a command means a file in the volume.
WORKDIR /data
ENV NEFIA_CONTAINER=1 LANG=C.UTF-8
ENTRYPOINT ["tini", "--"]
CMD ["/usr/local/lib/nefia/bin/python", "-P", "-m", "nefia.cli.supervisor"]
