#!/bin/sh
# Build the image for this machine, start it once, and save it as dist/image-ARCH.tar.
# IMAGE, VERSION and SEMVER are the outputs of `make dist`; ARCH is amd64 or arm64.
set -eu

name=$IMAGE:$SEMVER-$ARCH
docker build --platform "linux/$ARCH" --tag "$name" \
    --label "org.opencontainers.image.source=https://github.com/$GITHUB_REPOSITORY" \
    --label "org.opencontainers.image.version=$VERSION" \
    --label "org.opencontainers.image.licenses=Apache-2.0" .
printed=$(docker run --rm --read-only --network none "$name" --version)
if [ "$printed" != "walferry $VERSION" ]; then
    echo "the image prints '$printed', not the version $VERSION" >&2
    exit 1
fi
mkdir -p dist
docker save --output "dist/image-$ARCH.tar" "$name"
