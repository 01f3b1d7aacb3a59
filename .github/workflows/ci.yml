# Calls the scripts in deploy/, which install what they need. See docs/development/continuous-integration.md.
name: CI

on:
  push:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # With CI=true, deploy/test omits the tests that do not fit into 90 minutes. These jobs have more time.
  CI: "false"
  # The checkout belongs to the runner's account, but the scripts run as root.
  GIT_CONFIG_COUNT: "1"
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"
  XDG_CACHE_HOME: /root/.cache

jobs:
  regular:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95-bookworm
      # The tests create namespaces, mounts and cgroups.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - run: deploy/test --all

  suites:
    if: github.event_name != 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "names=$(deploy/test --list-suites)" >> "$GITHUB_OUTPUT"

  extended:
    needs: suites
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.suites.outputs.names) }}
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # Some suites build the earlier releases from the history.
          fetch-depth: 0
      - run: deploy/test --extended "$SUITE"
        env:
          SUITE: ${{ matrix.suite }}

  packages:
    if: github.ref_type == 'tag'
    needs: regular
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: deploy/package --out packages
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: packages
          if-no-files-found: error
