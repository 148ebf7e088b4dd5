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

jobs:
  # `run` and `long` pin the compiler with which the limits in benches/weight.py and benches/messages/limits.rs were measured.
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: clippy, rustfmt
      # Ubuntu gives users no rights in their own namespaces, and does not let them load the modules for bridges and NATs.
      - name: Allow network namespaces
        run: |
          sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
          sudo modprobe --all bridge tun veth nf_tables nft_chain_nat nft_ct nft_masq nft_nat
      - run: .ci/run
        env:
          FORBID_SKIPS: "1"

  # Each night selects all groups of steps of `.ci/long`, and each change the checks against the previous release.
  groups:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        run: |
          if [[ $GITHUB_EVENT_NAME = schedule || $GITHUB_EVENT_NAME = workflow_dispatch ]]; then
            # `compat` and `searches` are too long for one job each.
            .ci/long --list | cut -d ' ' -f 1 | sed -E '/^(compat|searches):/!s/:.*//' | cut -d : -f 1,2 | sort -u |
              grep -vxE 'compat:(feeds|bridge)' # parts of `compat:processes`
          else
            printf '%s\n' programs compat:processes compat:voters
          fi >"$RUNNER_TEMP/names"
          echo "names=$(jq --raw-input . "$RUNNER_TEMP/names" | jq --slurp --compact-output .)" >>"$GITHUB_OUTPUT"

  long:
    needs: groups
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.groups.outputs.names) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # contains the previous release
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: clippy
      - name: Allow network namespaces
        run: |
          sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
          sudo modprobe --all bridge tun veth nf_tables nft_chain_nat nft_ct nft_masq nft_nat
      - run: .ci/long "$GROUP"
        env:
          FORBID_SKIPS: "1"
          GROUP: ${{ matrix.group }}

  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: dtolnay/rust-toolchain@stable
      - run: cargo test --locked --no-fail-fast
      - run: cargo full --locked --no-fail-fast
        if: ${{ !cancelled() }}

  semver:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
      - run: cargo install --locked cargo-semver-checks
      - run: tests/compat/check.sh api

  ring:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: clippy
      - run: .ci/ring

  # Other systems and processors: the library, the tool, `ring`, the examples and the databases of entities.
  platforms:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - run: .ci/platforms
      - run: .ci/platforms --package distribute-cli
      - run: .ci/platforms --package distribute --no-default-features --features ring,sim
      - run: .ci/platforms --package distribute-examples
      - run: .ci/platforms --package distribute-entities --features guests,metrics,postgres,replicated

  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          arguments: --workspace --all-features
