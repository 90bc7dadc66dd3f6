# Runs each long form of ./test in a job of its own. The workflow of a release calls it with the forms that a release needs.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:
    inputs:
      forms:
        description: The names of the long forms, as a JSON array
        type: string
        required: true

permissions:
  contents: read

jobs:
  long-form:
    name: ./test --long ${{ matrix.form }}
    runs-on: ubuntu-24.04
    # The oldest supported nats-server, 2.9, is a package of Debian 12. The init process collects the servers that tests kill.
    container:
      image: rust:1.100.1-bookworm
      # Hosts are network namespaces, which an ordinary container may not create. Docker's AppArmor profile also forbids their mounts.
      options: --init ${{ matrix.form == 'hosts' && '--cap-add=NET_ADMIN --cap-add=SYS_ADMIN --cap-add=SYS_PTRACE --security-opt apparmor=unconfined' || '' }}
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        form: ${{ fromJSON(inputs.forms || '["heavy", "simulations", "soak", "matrix", "incidents", "poll", "streaming", "recipes", "workers", "newest", "webhooks", "year", "real", "hosts", "mutants"]') }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # The test of an upgrade builds an earlier release.
          fetch-depth: 0
      - uses: ./.github/actions/toolchain
      - name: Install the programs without which tests are skipped
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install --yes --no-install-recommends \
            chromium iproute2 locales maven postgresql valgrind
        env:
          DEBIAN_FRONTEND: noninteractive
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      - name: Replace Debian's Maven with the current release
        run: |
          cd "$RUNNER_TEMP"
          mvn --batch-mode --quiet -Dartifact="org.apache.maven:apache-maven:$MAVEN:tar.gz:bin" -DoutputDirectory="$PWD" \
            org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy
          tar -xzf "apache-maven-$MAVEN-bin.tar.gz"
          echo "$PWD/apache-maven-$MAVEN/bin" >>"$GITHUB_PATH"
        env:
          MAVEN: 3.10.3
      - run: ./test --long ${{ matrix.form }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: test-results-${{ matrix.form }}
          path: target/test-results
          if-no-files-found: ignore
