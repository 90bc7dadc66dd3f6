# Builds the packages and the image for a tag, and keeps them with the run. It publishes to no registry.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: deploy/release target/packages
      - name: The tag names this version
        run: test -f "target/packages/waljet-${GITHUB_REF_NAME#v}.tgz"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages
          if-no-files-found: error

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: docker build --tag "waljet:${GITHUB_REF_NAME#v}" .
      - run: test "$(docker run --rm "waljet:${GITHUB_REF_NAME#v}" version)" = "waljet ${GITHUB_REF_NAME#v}"
      - run: docker save --output waljet-image.tar "waljet:${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v4
        with:
          name: image
          path: waljet-image.tar
          if-no-files-found: error
