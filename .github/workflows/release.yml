name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    # The packages need at least the glibc of this image.
    runs-on: ubuntu-22.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag against the versions and the changelog
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" Cargo.toml
          grep -Fx "version = \"$version\"" python/pyproject.toml
          grep -Ex "## $version \([0-9]{4}-[0-9]{2}-[0-9]{2}\)" CHANGELOG.md
      - run: rustup toolchain install
      - run: packaging/build
      - run: packaging/try-wheel target/packages/*.whl
      - run: .ci/manual.py
      - name: Add the manual, checksums and release notes
        working-directory: target/packages
        run: |
          tar -C ../manual -czf "ares-${GITHUB_REF_NAME#v}-manual.tar.gz" site
          sha256sum ares* >SHA256SUMS
          awk '/^## / { release++; next } release == 1' ../../CHANGELOG.md >notes.md
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages

  # A separate job, so that no build script runs with write access.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: packages
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md ares* SHA256SUMS
