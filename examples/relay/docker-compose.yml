# Runs only the relay, next to your own PostgreSQL and NATS. Build the image first: `docker build -t waljet .` in a clone.
#
# Set DATABASE_URL and NATS_URL in your shell, or in a file named .env in this directory. The container must be able to
# reach both servers: inside it, 127.0.0.1 is the container itself.
#
#   docker compose run --rm relay init
#   docker compose up -d --wait
#
# After an incident, `docker compose run --rm relay repair` shows what it would do. To apply the repair:
#
#   docker compose stop relay
#   docker compose run --rm relay repair --yes
#   docker compose up -d --wait

services:
  relay:
    image: waljet
    # An image of that name in a registry is not ours.
    pull_policy: never
    command: ["run"]
    # The relay exits with 0 when the host shuts down, so on-failure would not start it after a reboot.
    restart: unless-stopped
    # As PID 1, a one-off command such as init would ignore Ctrl-C.
    init: true
    environment:
      WALJET_POSTGRES__URL: ${DATABASE_URL:?}
      WALJET_NATS__URL: ${NATS_URL:?}
    # For other settings, add variables, or mount a file that user 65532 can read:
    # volumes: ["./waljet.toml:/etc/waljet/waljet.toml:ro"]
    ports:
      - "127.0.0.1:9464:9464"
    read_only: true
    # For the temporary files of `waljet verify`.
    tmpfs: ["/tmp"]
    cap_drop: ["ALL"]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      test: ["CMD", "/usr/bin/waljet", "status", "--probe", "ready"]
      interval: 5s
      timeout: 5s
      retries: 12
