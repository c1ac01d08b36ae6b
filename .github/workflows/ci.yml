name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.group }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.group == 'gate' && 90 || 330 }}
    strategy:
      fail-fast: false
      matrix:
        group: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request')
          && '["gate"]' || '["simulation", "faults", "interfaces", "release"]') }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install
      - if: ${{ matrix.group == 'release' }}
        run: rustup target add aarch64-unknown-linux-gnu
      # Keeps compiled dependencies only, so Ares itself is always built from its source.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.group }}
          cache-bin: false
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - name: Download past releases and public traces
        if: ${{ vars.ARES_TEST_DATA_URL != '' }}
        env:
          URL: ${{ vars.ARES_TEST_DATA_URL }}
        shell: bash
        run: |
          mkdir "$RUNNER_TEMP/data"
          curl --fail --silent --show-error --location "$URL" | tar -xz -C "$RUNNER_TEMP/data"
          echo "ARES_TEST_DATA=$RUNNER_TEMP/data" >>"$GITHUB_ENV"
      - name: Let the tests' other accounts run the binary and create user namespaces
        run: |
          chmod o+x "$HOME"
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Run the checks as root, which network and disk faults need
        env:
          GROUP: ${{ matrix.group }}
          RELEASE: ${{ matrix.group == 'release' && 'yes' || '' }}
        run: sudo --preserve-env env "PATH=$PATH" .ci/run ${RELEASE:+--release quickstart short-faults} "$GROUP"
      - name: Check security advisories
        if: ${{ !cancelled() && matrix.group == 'release' }}
        run: sudo --preserve-env env "PATH=$PATH" .ci/dependencies --fetch
      - name: Let the cache read what root has built
        run: sudo chown -R "$(id -u)" target "$HOME/.cargo"
