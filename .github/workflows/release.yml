# Builds the packages and the image for a tag, and tries the packages on new machines. If the heavy tests and the simulations
# pass too, it attaches all files to the release of that tag. It publishes to no registry. It then publishes the manual with
# GitHub Pages. For that, choose the source "GitHub Actions" in the repository's settings, and allow tags in the environment github-pages.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  linux:
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    strategy:
      matrix:
        # The libraries are the same everywhere, so only one job uploads them.
        include:
          - { system: ubuntu-24.04, files: "*" }
          - { system: ubuntu-24.04-arm, files: "*linux*" }
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - name: Install the tools for musl
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends musl-tools
          rustup target add "$(uname -m)-unknown-linux-musl"
      - run: deploy/release target/packages
      - name: The tag names this version
        run: test -f "target/packages/waljet-${GITHUB_REF_NAME#v}.tgz"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.system }}
          path: target/packages/${{ matrix.files }}
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: deploy/program target/waljet
      - run: SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) deploy/binaries target/packages target/waljet
      - name: Write the checksums
        working-directory: target/packages
        run: for file in *; do shasum -a 256 "$file" >"$file.sha256"; done
      - uses: actions/upload-artifact@v7
        with:
          name: packages-macos
          path: target/packages
          if-no-files-found: error

  first-invoice:
    needs: [linux, macos]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
        language: [Python, Node]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true
          path: target/packages
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: Start PostgreSQL
        run: |
          programs=$(./tools.sh | sed -n 's/^WALJET_PG_BIN=//p')
          "$programs/initdb" --username=postgres --auth=trust --encoding=UTF8 --no-locale "$RUNNER_TEMP/postgres"
          "$programs/pg_ctl" start --pgdata="$RUNNER_TEMP/postgres" --log="$RUNNER_TEMP/postgres.log" --options="-p 54320 -k /tmp"
      - run: .ci/first-invoice target/packages ${{ matrix.language }}
        env:
          DATABASE_URL: postgres://postgres@127.0.0.1:54320/postgres

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: docker build --tag "waljet:${GITHUB_REF_NAME#v}" .
      - run: test "$(docker run --rm "waljet:${GITHUB_REF_NAME#v}" version)" = "waljet ${GITHUB_REF_NAME#v}"
      - name: Save it, with its checksum
        run: |
          file=waljet-image-${GITHUB_REF_NAME#v}.tar.gz
          docker save "waljet:${GITHUB_REF_NAME#v}" | gzip >"$file"
          sha256sum "$file" >"$file.sha256"
      - uses: actions/upload-artifact@v7
        with:
          name: image
          path: waljet-image-*
          if-no-files-found: error

  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - name: Build the site, and pack it with its checksum
        run: |
          PATH=$(dirname "$MAMBA_EXE"):$PATH deploy/site target/site
          file=waljet-manual-${GITHUB_REF_NAME#v}.tar.gz
          tar -czf "$file" -C target site
          sha256sum "$file" >"$file.sha256"
      - uses: actions/upload-artifact@v7
        with:
          name: manual
          path: waljet-manual-*
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v5
        with:
          path: target/site

  long-forms:
    uses: ./.github/workflows/nightly.yml
    with:
      forms: '["heavy", "simulations"]'

  # Only the last two jobs may write, and they run no code of the repository.
  release:
    needs: [first-invoice, image, site, long-forms]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: "{packages-*,image,manual}"
          merge-multiple: true
      - run: cat -- *.sha256 >SHA256SUMS && sha256sum --check SHA256SUMS
      - name: Create the release, unless somebody has done that
        run: |
          gh release view "$GITHUB_REF_NAME" >/dev/null ||
            gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md says what is new. docs/contributing/packages.md describes the files."
      - run: gh release upload "$GITHUB_REF_NAME" --clobber -- *

  pages:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v5
