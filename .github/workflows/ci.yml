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

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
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
      - run: rustup toolchain install
      - run: cargo xtask dist
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: |
            target/dist/*.tar.gz
            target/dist/*.deb
