name: ci

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_TERM_COLOR: always
  FORBID_SKIPS: "1"

jobs:
  change:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { command: .ci/run, minutes: 60 }
          - { command: .ci/long released-programs released-nodes, minutes: 60 }
          - { command: .ci/extra api deny, minutes: 30 }
          - { command: .ci/extra size, minutes: 30 }
          - { command: .ci/extra ring, minutes: 45 }
          - { command: .ci/extra platforms, minutes: 30 }
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.minutes }}
    steps: &steps
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # contains the previous release
      # The limits in benches/weight.py and benches/messages/limits.rs were measured with this compiler.
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: clippy, rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny,cargo-fuzz,cargo-semver-checks
      # Ubuntu gives users no rights in their own namespaces, and does not let them load the modules for bridges and NATs.
      - name: Allow network namespaces
        run: |
          sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
          sudo modprobe --all bridge tun veth nf_tables nft_chain_nat nft_ct nft_masq nft_nat
      - run: ${{ matrix.command }}

  night:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/long
          - .ci/extra instructions shuttle abort beside zenoh erlang mosquitto fuzz
          - .ci/extra python typescript browsers bridge-load iperf docker
          - .ci/extra mutations
          - .ci/extra arm
          - LARGE=1 .ci/searches mixed
          - LARGE=1 .ci/searches fanout
          - LARGE=1 .ci/searches protocols elections
          - LARGE=1 .ci/searches names
          - LARGE=1 .ci/searches nodes real-time
          - LARGE=1 .ci/searches entities feeds backlogs
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps: *steps

  systems:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: cargo test --locked --no-fail-fast
      - run: cargo optimized --locked
        if: ${{ !cancelled() }}
