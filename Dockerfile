# waljet and a nats-server: two static programs in an empty image.
#
#   docker build -t waljet .
#   docker run --read-only --tmpfs /tmp -v ./waljet.toml:/etc/waljet/waljet.toml:ro -p 127.0.0.1:9464:9464 waljet
#
# docs/relay/production.md has more.

FROM docker.io/library/golang:1.27-bookworm AS nats-server
WORKDIR /waljet
COPY clients/go/run clients/go/go.mod clients/go/
COPY deploy/nats-server deploy/
RUN deploy/nats-server /out/usr/share/doc/waljet \
    && mkdir -p /out/usr/libexec/waljet \
    && mv /out/usr/share/doc/waljet/nats-server /out/usr/libexec/waljet/

FROM docker.io/library/rust:1.100-slim-bookworm AS build
# The versions are those of this release of Debian, which removes older ones.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends musl-tools python3 \
    && rm -rf /var/lib/apt/lists/* \
    && rustup target add "$(uname -m)-unknown-linux-musl"
WORKDIR /waljet
COPY . .
# Cache mounts keep downloaded and compiled crates for the next build.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/waljet/target \
    deploy/program /out/usr/bin/waljet \
    && deploy/materials /out/usr/share/doc/waljet \
    && install -m 644 LICENSE-APACHE LICENSE-MIT /out/usr/share/doc/waljet \
    && install -d -m 1777 /out/tmp

FROM scratch
LABEL org.opencontainers.image.title="waljet" \
    org.opencontainers.image.description="Relays events of a transactional outbox from the PostgreSQL WAL to NATS JetStream" \
    org.opencontainers.image.licenses="(MIT OR Apache-2.0) AND Apache-2.0"
# The authorities that a broker's certificate may come from.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=nats-server /out/ /
# A folder keeps its mode only if it is inside the one that is copied. Every user has to be able to write to /tmp.
COPY --from=build /out/ /
# Where waljet.toml is looked for.
WORKDIR /etc/waljet
# A number, so that Kubernetes can verify that the user is not root.
USER 65532:65532
# Metrics and health are requested from outside the container.
ENV WALJET_ADMIN__LISTEN=0.0.0.0:9464
EXPOSE 9464
# Checks only liveness, because some platforms restart an unhealthy container. It fits `run`, `dispatch`, `deliver` and `serve`.
HEALTHCHECK --interval=30s --timeout=5s --start-period=10s CMD ["/usr/bin/waljet", "status", "--probe", "container"]
ENTRYPOINT ["/usr/bin/waljet"]
CMD ["run"]
