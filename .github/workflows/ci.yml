# Runs what every change has to pass; .ci/run says what that is and needs nothing from here but a machine with Rust.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: [lints, tests]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - uses: actions/cache@v6
        with:
          path: |
            ~/.cargo/registry
            ~/.cache/waljet
          key: ci-${{ matrix.part }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'fuzz/Cargo.*', '.ci/cache', 'tools/**', '.github/actions/**') }}
          restore-keys: ci-${{ matrix.part }}-
      - run: .ci/run ${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: test-results-${{ matrix.part }}
          path: target/test-results
          if-no-files-found: ignore

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: docker build --tag waljet .
      - run: docker run --rm --read-only --cap-drop ALL waljet version
      - run: docker run --rm --read-only --cap-drop ALL --entrypoint /usr/libexec/waljet/nats-server waljet --version
      - name: The program takes no code from the machine, and every user can write to /tmp
        run: |
          docker export --output image.tar "$(docker create waljet)"
          tar -xf image.tar usr/bin/waljet
          .ci/any-linux usr/bin/waljet
          tar -tvf image.tar tmp/ | grep '^drwxrwxrwt'

  # ./test --long containers uses Podman and stand-in images. This job has Docker and the real images.
  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    env:
      COMPOSE_PROFILES: demo
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: docker compose up --detach --build --wait
      - name: An event reaches the consumer
        run: timeout 120 sh -c 'until docker compose logs consumer | grep outbox.order.placed; do sleep 1; done'
      - run: docker compose exec -T relay /usr/bin/waljet check
      - name: No service has to be killed
        run: |
          docker compose stop
          if docker compose ps --all --format '{{.Service}} {{.ExitCode}}' | grep ' 137$'; then exit 1; fi
      - if: failure()
        run: docker compose logs
