# The context `sources` is the path or the git URL of waljet's repository:
#   docker build --build-context sources="$CLONE" .
# hadolint global ignore=DL3013,DL3022
FROM rust:1.100-slim-bookworm AS program
COPY --from=sources . /sources
RUN cargo install --locked --path /sources/crates/waljet --root /out

FROM python:3.15-slim
COPY --from=program /out/bin/waljet /usr/local/bin/
COPY --from=nats:2.15.4 /nats-server /usr/local/bin/
COPY --from=sources clients/python /library
RUN pip install --no-cache-dir "/library[psycopg]"
WORKDIR /app
COPY worker.py .
USER 65532:65532
HEALTHCHECK CMD ["waljet", "status", "--probe", "live"]
CMD ["waljet", "serve", "--", "python", "worker.py"]
