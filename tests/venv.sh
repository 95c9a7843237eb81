#!/bin/sh
# Create .venv and install walferry into it with one of its extras.
# Usage: venv.sh PYTHON EXTRA
set -eu
python=$1 extra=$2
if ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
    echo "walferry needs Python 3.11 or later, $python is older or missing:" \
        "PYTHON=python3.12 make ..." >&2
    exit 1
fi
# Test for pip, not for .venv: without python3-venv, Debian creates one that lacks pip.
if ! .venv/bin/python -m pip --version >/dev/null 2>&1; then
    "$python" -m venv --clear .venv >/dev/null || {
        echo "python's venv module is missing: apt-get install python3-venv" >&2
        exit 1
    }
fi
# The tests compare the C modules with their Python equivalents, so they need a
# compiler, which is optional for users. Debian's Python comes without headers.
lacking() {
    command -v cc >/dev/null || command -v gcc >/dev/null || echo gcc libc6-dev
    .venv/bin/python -c 'import pathlib, sysconfig
raise SystemExit(not pathlib.Path(sysconfig.get_path("include"), "Python.h").exists())' ||
        echo python3-dev
}
if [ "$extra" = dev ] && [ -z "${WALFERRY_PURE:-}" ]; then
    packages=$(lacking | tr '\n' ' ')
    if [ -n "$packages" ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        echo "installing $packages..."
        apt-get update -qq
        # shellcheck disable=SC2086 - a list of words
        DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends -qq -y \
            $packages >/dev/null
    fi
fi
echo "installing walferry[$extra] into .venv ..."
.venv/bin/python -m pip install --quiet --disable-pip-version-check \
    -c constraints.txt -e ".[$extra]"
