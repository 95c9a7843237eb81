#!/bin/sh
# Push the saved images under one tag, and then the chart that names it, to GitHub's
# registry. IMAGE, SEMVER and PRERELEASE are the outputs of `make dist`.
set -eu

for program in docker "helm registry"; do
    printf %s "$GH_TOKEN" | $program login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
done

name=$IMAGE:$SEMVER
for arch in amd64 arm64; do
    docker load --input "dist/image-$arch.tar"
    docker push "$name-$arch"
done
set -- --tag "$name"
[ "$PRERELEASE" = true ] || set -- "$@" --tag "$IMAGE:latest"
docker buildx imagetools create "$@" "$name-amd64" "$name-arm64"
digest=$(docker buildx imagetools inspect "$name" --format '{{json .Manifest.Digest}}')
echo "digest=$digest" | tr -d '"' >>"$GITHUB_OUTPUT"

helm push "dist/walferry-$SEMVER.tgz" "oci://$IMAGE/charts"
