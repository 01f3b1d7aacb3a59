#!/usr/bin/env bash
# Builds the image of ./packages, and installs the example on a node in it. image.sh ADDRESS
set -euo pipefail
export BUILDAH_ISOLATION=chroot
buildah() { command buildah --root "$PWD/images" --runroot "$PWD/running" --storage-driver vfs "$@"; }

base=$(buildah from scratch)
debootstrap --variant=minbase bookworm "$(buildah mount "$base")"
buildah commit --rm "$base" debian:bookworm-slim
buildah build --pull-never --tag node --build-arg "PACKAGE=$(basename packages/*.deb)" packages

entry=$(buildah inspect --format '{{range .OCIv1.Config.Entrypoint}}{{.}} {{end}}' node)
buildah run "$(buildah from --pull-never node)" -- sh -ec "
    trap '$entry local down --dir /srv/cluster' EXIT
    $entry local up --nodes 1 --first-address $1 --dir /srv/cluster"
