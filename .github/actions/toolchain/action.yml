# A file rust-toolchain.toml would make everybody who builds waljet download this version. So only the workflows pin it.
name: toolchain
description: Installs fixed versions of Rust, Go, Node and Python, so that a new image of the runner changes no lint and no release

runs:
  using: composite
  steps:
    - run: |
        rustup toolchain install "$RUST" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$RUST"
      shell: bash
      env:
        RUST: 1.100.1
    - uses: actions/setup-python@v7
      with:
        python-version: "3.15"
    - uses: actions/setup-go@v7
      with:
        go-version: 1.27.5
        cache: false
    - uses: actions/setup-node@v7
      with:
        node-version: 26
