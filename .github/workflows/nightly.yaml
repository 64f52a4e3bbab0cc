# Runs what takes too long for each change, and what can fail without a change.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  xtask:
    strategy:
      fail-fast: false
      matrix:
        task: [test --all, advisories, proof latency, proof crates, proof arm64]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: "26"
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
        with:
          key: ${{ matrix.task }}
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask ${{ matrix.task }}
      - name: Take back root's files, so that they can be cached
        run: sudo chown --recursive "$USER" target ~/.cargo

  citus:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      # The certificate that Citus generates has X.509 version 1, which rustls refuses.
      TENURE_TEST_STORE_URL: postgres://postgres@127.0.0.1:9700/postgres?sslmode=disable
      TENURE_TEST_STORE_WORKER: 127.0.0.1:9703
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      # Moving a shard without blocking its writes needs logical replication.
      - name: Start a coordinator, two workers and a spare worker
        timeout-minutes: 10
        run: |
          for port in 9700 9701 9702 9703; do
            docker run --detach --network host --env "PGPORT=$port" --env POSTGRES_HOST_AUTH_METHOD=trust \
              citusdata/citus:13.2.0 postgres -c listen_addresses=127.0.0.1 -c wal_level=logical
            until pg_isready --host 127.0.0.1 --port "$port"; do sleep 1; done
          done
          psql "$TENURE_TEST_STORE_URL" --set ON_ERROR_STOP=1 \
            --command "SELECT citus_set_coordinator_host('127.0.0.1', 9700)" \
            --command "SELECT citus_add_node('127.0.0.1', 9701)" \
            --command "SELECT citus_add_node('127.0.0.1', 9702)"
      - run: cargo xtask store
      - run: cargo xtask store --long

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      # A cache entry cannot change, so each run restores the newest corpus and saves its own.
      - id: corpus
        uses: actions/cache/restore@55cc8345863c7cc4c66a329aec7e433d2d1c52a9 # v6.1.0
        with:
          path: target/fuzz/*/
          key: fuzz-corpus-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: fuzz-corpus-
      - run: cargo xtask proof fuzz
      - name: Keep the failing inputs, for `cargo xtask proof fuzz FILE`
        if: failure()
        uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: fuzz-failures
          path: target/fuzz/*-*
      - if: ${{ !cancelled() }}
        uses: actions/cache/save@55cc8345863c7cc4c66a329aec7e433d2d1c52a9 # v6.1.0
        with:
          path: target/fuzz/*/
          key: ${{ steps.corpus.outputs.cache-primary-key }}
