FROM docker.io/library/python:3.15-slim
WORKDIR /app
# hadolint ignore=DL3022
COPY --from=library . library
# hadolint ignore=DL3013
RUN pip install --no-cache-dir "./library[psycopg]"
COPY orders.py .
USER 65532:65532
