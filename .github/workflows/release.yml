name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # `make test-dist` tests packages that were built on this system.
    container: buildpack-deps:bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version in Cargo.toml
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # The oldest version that Cargo.toml allows.
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: "1.100"
          targets: aarch64-unknown-linux-gnu
          components: llvm-tools
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make dist ARCHES="x86_64 aarch64" TRAIN=yes
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # A separate job, so that no build script of a dependency runs with these permissions.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      # GitHub refuses this in a private repository, except on its Enterprise Cloud plan.
      - uses: actions/attest-build-provenance@v3
        if: ${{ !github.event.repository.private }}
        with:
          subject-checksums: dist/SHA256SUMS
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          # This job has no checkout from which gh could learn the repository.
          GH_REPO: ${{ github.repository }}
        run: |
          changelog=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag \
            --title "$GITHUB_REF_NAME" --notes "See the [changelog]($changelog)."
