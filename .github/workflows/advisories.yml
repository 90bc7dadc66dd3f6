# Checks the Rust dependencies against the RustSec advisory database. .ci/run does not, since not every machine can reach it.
name: advisories

on:
  push:
    branches: [main]
  pull_request:
    paths: [Cargo.lock, fuzz/Cargo.lock]
  # An advisory can appear without any commit.
  schedule:
    - cron: "43 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: cargo install --locked cargo-audit --version 0.23.0
      - run: cargo audit
      - run: cargo audit --no-fetch --file fuzz/Cargo.lock
