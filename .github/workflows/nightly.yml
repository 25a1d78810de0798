# The tests that take hours, or that explore new seeds and may therefore fail without a change.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: seeds
            tier: none
            run: |
              first=$((GITHUB_RUN_ID << 20))
              cargo xtask sim --first "$first" --seeds 5000 --threads 4
              cargo xtask sim --first "$first" --seeds 20000 --threads 4 --standalone
              cargo xtask sim --first "$first" --seeds 50000 --threads 4 --schedules
              # These ranges of seeds have full disks, slow links, and several slots.
              for range in 2 3 4; do
                cargo xtask sim --first $(((range << 32) + (GITHUB_RUN_ID << 10) % (1 << 32))) --seeds 1000 --threads 4 --schedules
              done
              SEEDS=50000 PROPTEST_RNG_SEED=$first PROPTEST_CASES=5000 \
                FUZZ_SEED=$first FUZZ_SCALE=400 GRIDKV_MODEL_SEEDS=200000 \
                cargo test --workspace --config .cargo/full.toml --lib -- --include-ignored
          - name: replaced files
            tier: none
            run: CASE='' cargo test --workspace --config .cargo/full.toml --test disk replaced_ -- --include-ignored
          - name: fuzzing
            tier: none
            run: tests/fuzz.sh 300
          - name: Miri
            tier: none
            run: |
              rustup toolchain install nightly --profile minimal --component miri,rust-src
              cargo xtask miri
          - name: without io_uring
            tier: full
            run: as-root tests/without_io_uring.py cargo test --workspace --config .cargo/full.toml --test={cluster,disk,serving} -- --include-ignored
          - name: panics that abort
            tier: none
            run: tests/panic_abort.sh
          - name: soak
            tier: full
            run: as-root cargo xtask soak --fixed --minutes 120
          - name: soak with random options
            tier: full
            run: for _ in $(seq 24); do as-root cargo xtask soak --minutes 5 --fault-every 8s; done
          - name: histories
            tier: full
            run: |
              for nodes in 3 5; do
                as-root cargo xtask histories --nodes "$nodes"
                as-root cargo xtask histories --nodes "$nodes" --shared
              done
          - name: black box
            tier: nightly
            run: |
              as-root cargo build --release
              as-root python3 tests/blackbox target/release/gridkv --tier nightly
          - name: large nodes
            tier: full
            run: |
              as-root cargo build --release
              # Three members of this size fit on the runner's disk.
              as-root bench/scale.py "$PWD/target" target/release/gridkv 3000000 --check
          - name: microbenchmarks
            tier: none
            run: |
              cargo test --package gridkv-benches --benches
              cargo test --package gridkv-benches --bench stores -- --dir "$PWD/target/stores" --load --keys 1000 --duration 200ms --pairs 1
              bench/features.sh --run
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the previous release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          tier: ${{ matrix.tier }}
      - run: ${{ matrix.run }}

  mutants:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6]
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          tier: full
      - run: PART=${{ matrix.part }}/6 as-root cargo xtask mutants
