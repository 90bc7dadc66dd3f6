# README.md has the commands. These passwords are only safe on your own machine, so no server publishes a port.

x-postgres: &postgres
  image: postgres:18
  restart: unless-stopped
  command: ["postgres", "-c", "wal_level=logical", "-c", "max_slot_wal_keep_size=4GB"]
  healthcheck:
    # Over TCP: while the image sets the cluster up, it listens on a socket only.
    test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "postgres"]
    interval: 2s
    retries: 30

x-waljet: &waljet
  build: ../..
  init: true
  read_only: true
  tmpfs: ["/tmp"]
  cap_drop: ["ALL"]

services:
  nats:
    image: nats:2-alpine
    restart: unless-stopped
    command: ["--config", "/example/nats.conf", "--jetstream", "--store_dir", "/data", "--http_port", "8222"]
    volumes: ["./nats:/example:ro"]
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8222/healthz"]
      interval: 2s
      retries: 30

  receiver:
    image: python:3.15-slim
    command: ["python", "receiver.py"]
    environment:
      LISTEN: receiver:8099
    volumes: ["./receiver:/app:ro"]
    working_dir: /app
    init: true
    restart: unless-stopped

  orders-db:
    <<: *postgres
    environment:
      POSTGRES_DB: orders
      POSTGRES_PASSWORD: postgres
    volumes: ["./orders/schema.sql:/docker-entrypoint-initdb.d/schema.sql:ro"]

  orders-init:
    <<: *waljet
    command: ["init", "--with", "dispatch,deliver", "--grant-to", "waljet", "--producer", "orders"]
    environment:
      WALJET_POSTGRES__URL: postgres://postgres:postgres@orders-db:5432/orders
    volumes: ["./orders:/etc/waljet:ro"]
    depends_on:
      orders-db: { condition: service_healthy }
      nats: { condition: service_healthy }

  orders-waljet:
    <<: *waljet
    command: ["run", "--with", "dispatch,deliver"]
    volumes: ["./orders:/etc/waljet:ro"]
    ports: ["127.0.0.1:9464:9464"]
    restart: unless-stopped
    depends_on:
      orders-init: { condition: service_completed_successfully }

  orders:
    build: { context: orders, additional_contexts: { library: ../../clients/python } }
    command: ["python", "orders.py", "work"]
    environment:
      DATABASE_URL: postgres://orders:orders@orders-db:5432/orders
      NATS_URL: nats://nats:4222
      NATS_PASSWORD: orders-worker
    init: true
    restart: unless-stopped
    stop_grace_period: 45s
    depends_on:
      orders-init: { condition: service_completed_successfully }

  shipping-db:
    <<: *postgres
    environment:
      POSTGRES_DB: shipping
      POSTGRES_PASSWORD: postgres
    volumes: ["./shipping/schema.sql:/docker-entrypoint-initdb.d/schema.sql:ro"]

  shipping-init:
    <<: *waljet
    command: ["init", "--with", "dispatch,deliver", "--grant-to", "waljet", "--producer", "shipping"]
    environment:
      WALJET_POSTGRES__URL: postgres://postgres:postgres@shipping-db:5432/shipping
    volumes: ["./shipping:/etc/waljet:ro"]
    depends_on:
      shipping-db: { condition: service_healthy }
      nats: { condition: service_healthy }

  shipping-waljet:
    <<: *waljet
    command: ["run", "--with", "dispatch,deliver"]
    volumes: ["./shipping:/etc/waljet:ro"]
    ports: ["127.0.0.1:9474:9464"]
    restart: unless-stopped
    depends_on:
      shipping-init: { condition: service_completed_successfully }

  shipping:
    build: { context: shipping, additional_contexts: { library: ../../clients/typescript } }
    command: ["node", "shipping.js"]
    environment:
      DATABASE_URL: postgres://shipping:shipping@shipping-db:5432/shipping
      NATS_URL: nats://nats:4222
      NATS_PASSWORD: shipping-worker
    init: true
    restart: unless-stopped
    stop_grace_period: 45s
    depends_on:
      shipping-init: { condition: service_completed_successfully }
