# Users install the newest dependencies, not those of constraints.txt. `beyond-bounds` also
# tries the releases that pyproject.toml excludes, to show what raising a bound would break.
# The consumer's simulation runs here too, because new seeds can fail without a change.
name: weekly

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.unpinned }}, shard ${{ matrix.shard }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        unpinned: [within-bounds, beyond-bounds]
        shard: [1/3, 2/3, 3/3]
    container:
      image: python:3.15-bookworm
      options: --init # reaps the children of killed servers
    env:
      WALFERRY_TEST_STRICT: "1"
      WALFERRY_UNPINNED: ${{ matrix.unpinned }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-go@d8cbb8045d7f43706b9177cceb36c1f91a6644d5 # v7.1.0
        with:
          go-version-file: examples/consumers/go/go.mod
          cache: false
      - name: Fetch gcc for C23, cargo and npm from conda-forge
        run: sh tests/servers/toolchain.sh >>"$GITHUB_PATH"
      - run: make test-all SHARD=${{ matrix.shard }}

  simulation:
    name: An hour of the consumer's simulation
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version-file: .python-version
      - run: make simulate ARGS="--minutes 60"
