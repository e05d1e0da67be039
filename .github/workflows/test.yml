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
    # The first run has no cache and, in a private repository, only two cores.
    timeout-minutes: 180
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
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      - run: make lint lint-workflows
      - run: make test
        timeout-minutes: 45
      - run: make test-integration
