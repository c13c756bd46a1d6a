# A tag such as v0.1.0 creates a draft release. A manual run only builds the files.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # The oldest supported Debian release, because the binary needs the builder's glibc or a newer one.
    container: rust:1-bookworm
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Own the checkout, so that git accepts it
        run: chown -R root:root .
      - run: rustup toolchain install
      - run: script/package dist
        env:
          MAINTAINER: ${{ vars.MAINTAINER }}
      - name: Check that the tag names this version
        if: github.ref_type == 'tag'
        run: test "$(target/release/trued --version)" = "trued ${GITHUB_REF_NAME#v}"
      - name: Archive the binary
        run: |
          version=$(target/release/trued --version | cut -d ' ' -f 2)
          tar -czf "dist/trued-$version-$(uname -m)-linux.tar.gz" LICENSE-* -C target/release trued
      - name: Install the package and repair a replica with it
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ./dist/*.deb
          PROGRAM=/usr/bin/trued script/demo
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  publish:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum trued* >SHA256SUMS
      - run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "trued ${GITHUB_REF_NAME#v}" \
            --notes "See [the changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)." \
            trued* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
