name: Extended

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        check: [modes, soak, faults, permissions, properties, fuzz, advisories, features, macos, benchmarks, peers, size, package]
    # .ci/extended installs Debian packages, which requires root. --init reaps the processes that tests kill.
    container:
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
      # Installs the other Redis and Valkey versions.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - if: matrix.check == 'features'
        run: rustup component add clippy
      - run: bash .ci/extended ${{ matrix.check }}
      - if: failure() && matrix.check == 'fuzz'
        uses: actions/upload-artifact@v7
        with:
          name: failing-inputs
          path: fuzz/artifacts
