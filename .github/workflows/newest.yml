# Users install the newest dependencies, not those of constraints.txt.
name: newest dependencies

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    name: All tests without pins
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.14-bookworm
      options: --init # reaps the children of killed servers
    env:
      WALFERRY_TEST_STRICT: "1"
      WALFERRY_UNPINNED: "1"
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - run: make test-all
