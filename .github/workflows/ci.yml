name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "0 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The workspace's rust-version: clippy warnings are errors only on this toolchain.
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
      - name: Install toolchains
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy
          rustup toolchain install nightly --profile minimal
      - name: Test (the long versions on the weekly run)
        env:
          CHROMIUM: /usr/bin/google-chrome
          FULL: ${{ github.event_name == 'schedule' && '--full' || '' }}
        # As root, because the disk, power loss and network tests are skipped otherwise.
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask test ${FULL:+"$FULL"}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: test-logs
          path: tests/.cache/logs
          include-hidden-files: true

  dist:
    if: startsWith(github.ref, 'refs/tags/') || github.event_name == 'workflow_dispatch'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo xtask dist
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: |
            target/dist/*.tar.gz
            target/dist/*.deb
