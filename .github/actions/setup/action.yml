name: Set up the tests
description: Prepares a privileged Debian container. The Makefile installs everything else.

runs:
  using: composite
  steps:
    - uses: dtolnay/rust-toolchain@master
      with:
        toolchain: "1.100"
        components: clippy, rustfmt
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none

    # A swarm node needs this module, and the runner's own Engine does not load it.
    - name: Load br_netfilter
      shell: bash
      run: |
        apt-get -qq update
        apt-get -qq install --yes --no-install-recommends kmod
        test -d /proc/sys/net/bridge || modprobe br_netfilter

    # A container does not see the devices that the kernel creates after its start.
    - name: Create loop devices
      shell: bash
      run: |
        for minor in {0..63}; do
          test -e "/dev/loop$minor" || mknod "/dev/loop$minor" b 7 "$minor"
        done
