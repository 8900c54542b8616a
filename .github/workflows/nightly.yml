name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    # A login shell activates the micromamba environment.
    shell: bash -leo pipefail {0}

jobs:
  campaign:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: rustup toolchain install 1.100.1 nightly --profile minimal && rustup default 1.100.1
      - run: cargo install --locked cargo-fuzz cargo-mutants
      - uses: actions/cache@v4
        with:
          path: fuzz/corpus
          key: corpus-${{ github.run_id }}
          restore-keys: corpus-
      - run: make campaign HOURS=3
      - if: always()
        run: cat target/campaigns/*/summary.md >>"$GITHUB_STEP_SUMMARY"
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: campaign
          path: |
            target/campaigns/*/*.*
            target/sim/*.html
            fuzz/artifacts

  processes:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        target:
          - soak MINUTES=90
          - soak MINUTES=45 MIXED=1
          - soak MINUTES=45 ONLY=leaks
          - soak-mutants
          - robustness RUNS=100
          - upstream-tests
          - twin MINUTES=120
          - sim-twin N=2000
          - sim-test SIM_CFG='--cfg madsim --cfg mutants'
          - model
    steps:
      - uses: actions/checkout@v4
        # The mixed mode builds an earlier revision.
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/conformance/go.mod
          cache-dependency-path: tests/conformance/go.sum
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: tools
          create-args: seaweedfs
      - run: rustup toolchain install 1.100.1 --profile default && rustup default 1.100.1
      - run: |
          mkdir /tmp/run
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" TMPDIR=/tmp/run make ${{ matrix.target }} "SEED=${GITHUB_RUN_NUMBER}0000"
      - if: failure()
        run: sudo tar --create --sparse --zstd --file failure.tar.zst --directory /tmp run
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failure-${{ strategy.job-index }}
          path: failure.tar.zst
