name: Weekly

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    strategy:
      fail-fast: false
      matrix:
        target: [audit, test-repeated, test-slow, test-compat, soak, test-dist]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The tests start Docker Engines as root on Debian.
    container:
      image: buildpack-deps:bookworm
      # Test nodes keep their state in /dev/shm only while it has 4 GiB free.
      options: --privileged --cgroupns=host --init --shm-size=8g
      volumes:
        - /lib/modules:/lib/modules:ro
        # The tests need a real file system here, and the container's own is an overlay.
        - /tmp
        - /var/tmp
    env:
      SWARM_TEST_REQUIRE_ALL: 1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - if: matrix.target == 'test-dist'
        run: |
          rustup target add aarch64-unknown-linux-gnu
          rustup component add llvm-tools
          make test-dist ARCHES="x86_64 aarch64" TRAIN=yes
      - if: matrix.target != 'test-dist'
        run: make ${{ matrix.target }}
