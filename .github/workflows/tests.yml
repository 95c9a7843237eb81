# The two commands that have to pass before a change lands, on every supported Python,
# and the long runs beside them.
name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    # Debian 12 has the Postgres 15 and the wal2json that the tests install for themselves.
    container: python:${{ matrix.python }}-bookworm
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - run: make check
      - run: make test-all

  long:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [faults, test-matrix]
    container: python:3.11-bookworm
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - name: Install npm and micromamba, which fetch further server versions
        working-directory: /tmp
        run: |
          apt-get update -qq && apt-get install -qq -y --no-install-recommends npm
          curl -fsSL -o micromamba.tar.bz2 https://conda.anaconda.org/conda-forge/linux-64/micromamba-2.3.3-0.tar.bz2
          echo "e7274528ceb9c20d048a428d6c22d7e02e268f8ffb762c4c365422347c8b8ba2  micromamba.tar.bz2" | sha256sum -c
          tar -xjf micromamba.tar.bz2 -C /usr/local bin/micromamba
      - run: make ${{ matrix.target }}
