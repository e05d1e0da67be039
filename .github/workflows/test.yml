name: Test

on:
  push:
    branches: ["**"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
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
      - uses: Swatinem/rust-cache@v2
      - run: make lint lint-workflows
      - run: make test
        timeout-minutes: 45
      - run: make test-integration
