# What has to pass before a change lands or is released.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: true

jobs:
  readme:
    name: The README's commands, without root
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - run: make demo
      - run: make test

  tests:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    # Debian 12 has the Postgres 15 and the wal2json that the tests install for themselves.
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --init # reaps the children of killed servers
    env:
      WALFERRY_TEST_STRICT: "1"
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
    container:
      image: python:3.11-bookworm
      options: --init
    env:
      WALFERRY_TEST_STRICT: "1"
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - name: Install npm and Maven, which fetch further servers
        run: |
          apt-get update -qq
          apt-get install -qq -y --no-install-recommends npm default-jdk-headless maven
      - run: make ${{ matrix.target }}
