# Starts only PostgreSQL and NATS, so that you can run the relay yourself:
#
#   docker compose up -d --wait
#   export WALJET_POSTGRES__URL=postgres://postgres:postgres@127.0.0.1:5432/postgres
#   export WALJET_NATS__URL=nats://127.0.0.1:4222 WALJET_NATS__STREAM=OUTBOX
#   cargo run --release -p waljet -- init
#   cargo run --release -p waljet -- run
#
# Or everything, with a service that writes an order a second and a consumer that shows what arrives:
#
#   docker compose --profile demo up --build
#
# The relay's state is at http://127.0.0.1:9464/status. `docker compose --profile demo down -v` removes everything.
#
# To run only the relay, next to your own servers, see examples/relay/docker-compose.yml.

services:
  postgres:
    image: postgres:18
    restart: unless-stopped
    # The slot needs logical WAL; the limit keeps a relay that is switched off from filling the disk.
    command: ["postgres", "-c", "wal_level=logical", "-c", "max_slot_wal_keep_size=4GB"]
    environment:
      # This password is only safe locally, so the port below is bound to 127.0.0.1.
      POSTGRES_PASSWORD: postgres
    ports:
      - "127.0.0.1:5432:5432"
    volumes:
      - postgres:/var/lib/postgresql
    healthcheck:
      # Over TCP: while the image sets the cluster up, it listens on a socket only.
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "postgres"]
      interval: 2s
      timeout: 2s
      retries: 30

  nats:
    # With a shell and wget, which the health check needs.
    image: nats:2-alpine
    restart: unless-stopped
    command: ["--jetstream", "--store_dir", "/data", "--http_port", "8222"]
    ports:
      - "127.0.0.1:4222:4222"
      - "127.0.0.1:8222:8222"
    volumes:
      - nats:/data
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8222/healthz"]
      interval: 2s
      timeout: 2s
      retries: 30

  # Creates the table, the publication, the slot and the stream, and ends.
  init:
    # What it shares with the relay.
    <<:
      &relay
      profiles: ["demo"]
      image: waljet
      environment:
        WALJET_POSTGRES__URL: postgres://postgres:postgres@postgres:5432/postgres
        WALJET_NATS__URL: nats://nats:4222
      # As PID 1, a one-off command such as init would ignore Ctrl-C.
      init: true
      read_only: true
      # For the temporary files of `waljet verify`.
      tmpfs: ["/tmp"]
      cap_drop: ["ALL"]
      security_opt: ["no-new-privileges:true"]
    # Only this service builds the image. Two builds that write the same name at once can fail.
    build: .
    command: ["init"]
    depends_on:
      postgres: { condition: service_healthy }
      nats: { condition: service_healthy }

  relay:
    <<: *relay
    # The image is the one that init has built. An image of that name in a registry is not ours.
    pull_policy: never
    command: ["run"]
    # The relay exits with 0 when the host shuts down, so on-failure would not start it after a reboot.
    restart: unless-stopped
    ports:
      - "127.0.0.1:9464:9464"
    healthcheck:
      test: ["CMD", "/usr/bin/waljet", "status", "--probe", "ready"]
      interval: 2s
      timeout: 5s
      retries: 30
    depends_on:
      init: { condition: service_completed_successfully }

  # An order and its event in one transaction, as a service writes them.
  producer:
    profiles: ["demo"]
    image: postgres:18
    environment:
      PGPASSWORD: postgres
    command:
      - bash
      - -c
      - |
        psql -qh postgres -U postgres -c 'CREATE TABLE IF NOT EXISTS orders (id bigserial PRIMARY KEY, total numeric)'
        while sleep 1; do
          psql -qh postgres -U postgres -c "
            WITH placed AS (INSERT INTO orders (total) VALUES (round((random() * 100)::numeric, 2)) RETURNING *)
            INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', id, 'placed', to_jsonb(placed) FROM placed"
        done
    init: true
    # The image's stop signal is SIGINT, which bash ignores while it waits for a command.
    stop_signal: SIGTERM
    restart: unless-stopped
    depends_on:
      init: { condition: service_completed_successfully }

  # Prints each message of the stream with its headers.
  consumer:
    profiles: ["demo"]
    image: natsio/nats-box:latest
    command: ["nats", "--server", "nats://nats:4222", "subscribe", "--stream", "OUTBOX", "--all"]
    init: true
    restart: unless-stopped
    depends_on:
      init: { condition: service_completed_successfully }

volumes:
  postgres:
  nats:
