#!/bin/sh
# Fetch from conda-forge what the image python:3.15-bookworm lacks, and print the folders
# to put on the PATH. The strict tests need the C extensions, and Debian 12's GCC has no
# C23. Rust compiles orjson, and npm fetches further versions of Postgres. The workflows
# add Go, which builds the servers for NATS and Pub/Sub.
set -eu

PYTHONPATH=$(mktemp -d)
export PYTHONPATH
trap 'rm -r "$PYTHONPATH"' EXIT
python3 -m pip install --quiet --target "$PYTHONPATH" -c constraints.txt py-rattler >&2
python3 -m tests.servers.conda_forge rust 1
python3 -m tests.servers.conda_forge nodejs 26
python3 -m tests.servers.conda_forge gcc 16
