name: CI

on:
  push:
    branches: [main]
  pull_request:
  # These two, the first every night, run `script/test --full`.
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # As root on Debian, script/test installs what it needs. Tests create namespaces and mounts, and
    # the volume lets them mount overlays. rustup installs the toolchain in rust-toolchain.toml.
    container:
      image: rust:1-bookworm
      options: --init --privileged --shm-size 2g --volume /var/tmp
    env:
      FULL: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '--full' || '' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # Some tests use this repository's history as their input.
          fetch-depth: 0
          persist-credentials: false
      - name: Own the checkout, so that git accepts it
        run: chown -R root:root .
      - run: rustup toolchain install
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - if: env.FULL != ''
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${FULL:+"$FULL"}
        env:
          # The cache action restores this directory, so .ci/run needs no cache of its own.
          CARGO_TARGET_DIR: target
