name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    strategy:
      fail-fast: false
      matrix:
        target: [audit, test-slow, test-compat, soak, test-dist]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The tests start Docker Engines as root on Debian.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --cgroupns=host --init
    env:
      SWARM_TEST_REQUIRE_ALL: 1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: "1.95"
          components: clippy, rustfmt
      - uses: mamba-org/setup-micromamba@v2
      - run: make ${{ matrix.target }}
