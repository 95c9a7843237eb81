#!/bin/sh
# Create the GitHub release, with its notes, the packages and the chart.
# VERSION and PRERELEASE are the outputs of `make dist`.
set -eu

gh release create "v$VERSION" --repo "$GITHUB_REPOSITORY" --verify-tag \
    --title "walferry $VERSION" --notes-file dist/notes.md --prerelease="$PRERELEASE" \
    dist/*.whl dist/*.tar.gz dist/*.tgz
