# shellcheck shell=bash
# Caches root file systems of Debian for the tests in this directory. They source this file after environment.sh.
: "${cache:?}" "${repository:?}"

fail() { say "FAILED: $*"; exit 1; }
[ "$(id -u)" -eq 0 ] || { say "this test must run as root"; exit 2; }

# Runs a command in a root file system, with the host's network and name resolution: in_root ROOT COMMAND...
in_root() {
    # shellcheck disable=SC2016
    unshare --mount --pid --fork --kill-child bash -ec '
        mount --bind "$0" "$0"
        mount -t proc proc "$0/proc"
        mount --rbind /dev "$0/dev"
        for path in /etc/hosts /etc/resolv.conf; do
            [ ! -e "$path" ] || { touch "$0$path" && mount --bind -o ro "$path" "$0$path"; }
        done
        mount -t tmpfs tmpfs "$0/tmp"
        exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C.UTF-8 HOME=/tmp DEBIAN_FRONTEND=noninteractive \
            chroot "$0" "$@"' "$@"
}

# Installs packages without starting their services: install_in ROOT DEPENDENCIES
install_in() {
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$1/usr/sbin/policy-rc.d"
    quietly in_root "$1" apt-get update
    quietly in_root "$1" apt-get satisfy --yes --no-install-recommends "$2"
    in_root "$1" apt-get clean
    rm "$1/usr/sbin/policy-rc.d"
}

# Sets $root to a Debian with these packages, whose services start at boot as on a real machine: need_root SUITE DEPENDENCIES
need_root() {
    local mirror
    root="$cache/systems/$1/root"
    [ "$(cat "$root.complete" 2>/dev/null)" != "$2" ] || return 0
    need_packages debootstrap
    say "installing Debian $1"
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    [ -n "$mirror" ] || fail "apt has no Debian mirror; run apt-get update"
    rm -rf "${root%/*}"
    mkdir -p "$root"
    quietly unshare --mount debootstrap --variant=minbase "$1" "$root" "$mirror"
    apt-config dump | sed -En '/^Acquire::.*(Proxy|Check-)/p' > "$root/etc/apt/apt.conf.d/host"
    echo force-unsafe-io > "$root/etc/dpkg/dpkg.cfg.d/fast"
    install_in "$root" "systemd-sysv, dbus, procps, $2"
    : > "$root/etc/machine-id"
    printf '%s' "$2" > "$root.complete"
}

# Like need_root, with the dependencies and recommendations of the package: need_root_for_package SUITE
need_root_for_package() {
    local dependencies
    dependencies=$(sed -En 's/^(Depends|Recommends): (libc6[^,]*, )?//p' "$repository/deploy/debian/control" | paste -sd ,)
    need_root "$1" "$dependencies"
}

# Sets $aws_wagon to a directory with the AWS plugin, built for the Python of $root. The compiler goes into an overlay.
need_aws_wagon() {
    local builder="${root%/*}/wagon-builder"
    aws_wagon="${root%/*}/aws-wagon"
    [ ! -e "$aws_wagon/complete" ] || return 0
    say "packing the AWS plugin"
    rm -rf "$builder" "$aws_wagon"
    mkdir -p "$builder"/{root,upper,work}
    (
        mount -t overlay overlay -o "lowerdir=$root,upperdir=$builder/upper,workdir=$builder/work" "$builder/root"
        trap 'umount "$builder/root"' EXIT
        install_in "$builder/root" "gcc, libc6-dev, python3-dev, ca-certificates"
        # A mirror of the package index may have its own CA.
        cp /etc/ssl/certs/ca-certificates.crt "$builder/root/opt/ca.pem"
        quietly in_root "$builder/root" env PIP_CERT=/opt/ca.pem SSL_CERT_FILE=/opt/ca.pem sh -ec '
            python3 -m venv /opt/wagon
            /opt/wagon/bin/pip install "wagon[dist]"
            /opt/wagon/bin/wagon create --output-directory /opt/built cloudify-aws-plugin==3.1.7'
    )
    mv "$builder/upper/opt/built" "$aws_wagon"
    rm -rf "$builder"
    touch "$aws_wagon/complete"
}
