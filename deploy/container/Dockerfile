# One image for hosts, gateways, clients and the CSI driver. Build it at the top of the checkout:
#   docker build -f deploy/container/Dockerfile -t localhost/eggsfs:0.6.0-dev .
FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    cargo build --release --locked --workspace --bin eggs-host --bin eggs-s3 --bin eggsctl --bin eggs-csi \
    && install -D -t /programs target/release/eggs-host target/release/eggs-s3 target/release/eggsctl target/release/eggs-csi \
    && for name in minio server mc; do install deploy/container/minio.sh "/programs/$name"; done

FROM debian:bookworm-slim
# Buckets need the certificates, health checks and the chart need curl, and operators need chattr.
# Debian withdraws old versions, so none is pinned.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl e2fsprogs \
    && rm -rf /var/lib/apt/lists/*
# A new volume of Docker takes its owner from the directory that it covers. Compose files for MinIO use /data.
RUN groupadd --gid 10001 eggsfs \
    && useradd --uid 10001 --gid 10001 --no-log-init --home-dir /var/lib/eggsfs --shell /usr/sbin/nologin eggsfs \
    && install -d -o 10001 -g 10001 -m 700 /var/lib/eggsfs /etc/eggsfs \
    && install -d -o 10001 -g 10001 -m 700 /data
COPY --from=build /programs/ /usr/bin/
# `eggsctl doctor` then gives the advice for containers.
ENV EGGS_IN_CONTAINER=1
USER 10001:10001
EXPOSE 5000
CMD ["eggs-host"]
