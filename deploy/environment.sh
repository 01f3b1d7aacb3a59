# Shared by up, down, test and bench; sourced, not run.

set -euo pipefail
repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# Outside of the clone, so that fresh clones build on what is there.
cache="${XDG_CACHE_HOME:-$HOME/.cache}/conclave"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$cache/target}"
# With these options, each dependency has the same features whichever packages are built beside conclave-cli. Cargo would
# otherwise compile it again for each selection.
build_options=(--features conclave-cli/shared-build)

# Adds the settings of deploy/optimized.toml to later development builds. Cargo keeps the artifacts of both kinds.
optimize_build() { build_options=(--features conclave-cli/shared-build --config "$repository/deploy/optimized.toml"); }

say() { printf '\033[1m%s\033[0m\n' "$*" >&2; }

# Runs a command that talks much, and shows what it said only if it fails.
quietly() {
    local said
    said=$("$@" 2>&1) || { printf '%s\n' "$said" >&2; say "failed: $*"; return 1; }
}

# Installs Debian packages that are missing. Their services are not started: each node starts servers of its own.
need_packages() {
    local missing=() package
    for package in "$@"; do
        dpkg-query -W -f='${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
    done
    [ ${#missing[@]} -eq 0 ] && return
    if [ "$(id -u)" -ne 0 ]; then
        say "these packages are missing: ${missing[*]}"
        say "install them with: sudo apt-get install ${missing[*]}"
        exit 1
    fi
    say "installing ${missing[*]}"
    local policy=/usr/sbin/policy-rc.d made_policy=
    if [ ! -e "$policy" ]; then
        printf '#!/bin/sh\nexit 101\n' > "$policy" && chmod +x "$policy" && made_policy=1
    fi
    local status=0
    quietly apt-get update -qq &&
        DEBIAN_FRONTEND=noninteractive quietly apt-get install -y -qq --no-install-recommends "${missing[@]}" || status=$?
    # Also after a failure: with it no package would start its service any more.
    [ -z "$made_policy" ] || rm -f "$policy"
    return $status
}

need_cargo() {
    command -v cargo >/dev/null 2>&1 || { say "cargo is missing: install Rust 1.95 or newer first"; exit 1; }
}

# Runs a command, and reports every 30 seconds of silence. On a terminal, cargo draws its own progress bar.
with_progress() {
    if [ -t 2 ]; then "$@"; return; fi
    local started=$SECONDS line status
    "$@" 2>&1 | while true; do
        IFS= read -r -t 30 line && status=0 || status=$?
        [ -z "$line" ] || printf '%s\n' "$line"
        # A status above 128 is a timeout. Any other failure is the end of the output.
        if [ "$status" -gt 128 ]; then
            echo "still building after $((SECONDS - started)) s"
        elif [ "$status" -ne 0 ]; then
            break
        fi
    done >&2
}

# Builds `conclave` and `conclave-agent` with the given options of cargo. The agent is linked statically, so that it runs on
# any Linux distribution.
build_with() {
    local package=(--manifest-path "$repository/Cargo.toml" -p conclave-cli "$@")
    with_progress cargo build "${package[@]}" --bin conclave
    with_progress cargo rustc "${package[@]}" --bin conclave-agent -- \
        -C target-feature=+crt-static -C relocation-model=static -C strip=symbols
}

# The fully optimized build, for packages and measurements.
build_programs() {
    say "building the optimized programs (25 to 60 minutes on two cores the first time)"
    build_with --release
}

# The oldest glibc that packaged programs run on. It is that of Red Hat 8.
oldest_glibc=2.28
portable_dir="$CARGO_TARGET_DIR/$(uname -m)-unknown-linux-gnu"

# Prints the newest glibc version whose symbols a program uses.
needed_glibc() { objdump --private-headers "$1" | grep -oP 'GLIBC_\K[0-9.]+' | sort --version-sort | tail -n 1; }

# Like build_with, but into $portable_dir and for $oldest_glibc, whose headers and symbols come with Zig's C compiler.
build_portable() {
    local package=(--manifest-path "$repository/Cargo.toml" -p conclave-cli "$@")
    package+=(--target "${portable_dir##*/}.$oldest_glibc")
    need_python zig cargo-zigbuild==0.24.1 ziglang==0.15.2
    PATH="$cache/zig/bin:$PATH" with_progress cargo-zigbuild build "${package[@]}" --bin conclave
    # Zig cannot link glibc statically.
    PATH="$cache/zig/bin:$PATH" with_progress cargo-zigbuild rustc "${package[@]}" --bin conclave-agent -- \
        -C linker=cc -C target-feature=+crt-static -C relocation-model=static -C strip=symbols
}

# The Python versions for which packages include wheels, in the order of preference.
supported_pythons="3.11 3.12 3.13 3.10 3.9"

# Sets $wheels to a directory with the wheels of `cfy` and of the base environment: need_wheels PYTHON_VERSIONS
need_wheels() {
    local tools="$cache/wheel-tools/bin" machine version list inputs platforms=() minor
    local client="$repository/deploy/distribution/cfy-packages.txt"
    local lists=("$client" "$repository/crates/manager/plugins/src/base-packages.txt")
    wheels="$cache/wheels-${1// /-}"
    inputs=$(cat "${lists[@]}" | sha256sum)
    [ "$(cat "$wheels.complete" 2>/dev/null)" != "$inputs" ] || return 0
    need_python wheel-tools uv==0.14.0 wheel
    say "downloading wheels for Python $1"
    rm -rf "$wheels" "$wheels.complete" "$wheels.work"
    mkdir -p "$wheels" "$wheels.work"
    machine=$(uname -m)
    for minor in $(seq 5 "${oldest_glibc#2.}"); do platforms+=(--platform "manylinux_2_${minor}_$machine"); done
    platforms+=(--platform "manylinux2014_$machine")
    # Some packages are pure Python, but have no wheel on the index.
    for list in "${lists[@]}"; do quietly "$tools/pip" wheel --wheel-dir "$wheels.work" --requirement "$list"; done
    for version in $1; do
        for list in "${lists[@]}"; do
            # pip would evaluate the conditions of dependencies for its own Python.
            "$tools/uv" pip compile --quiet --no-cache --system-certs --python "$tools/python" --python-version "$version" \
                --python-platform "$machine-manylinux_${oldest_glibc/./_}" --only-binary :all: --find-links "$wheels.work" \
                "$list" > "$wheels.work/resolved.txt"
            quietly "$tools/pip" download --no-deps --only-binary :all: --python-version "$version" "${platforms[@]}" \
                --find-links "$wheels.work" --dest "$wheels" --requirement "$wheels.work/resolved.txt"
        done
    done
    rm -rf "$wheels.work"
    find "$wheels" -name '*.whl' -printf '%P\n' | sort | sha256sum | cut -c 1-12 > "$wheels/digest"
    echo "$1" > "$wheels/python-versions"
    cp "$client" "$wheels"
    printf '%s' "$inputs" > "$wheels.complete"
}

# The development build, whose artifacts deploy/test shares.
build_development_programs() {
    say "building (6 to 12 minutes on two cores the first time)"
    build_with "${build_options[@]}"
}

# Sets $programs to a directory with `conclave` and the load generators, all optimized. If
# CONCLAVE_PROGRAM names a program, that one is measured, by load generators from the development build.
need_bench_programs() {
    local build=(cargo build --quiet --manifest-path "$repository/Cargo.toml" --features conclave-chaos-tests/benchmarks)
    need_cargo
    optimize_build
    say "building"
    if [ -z "${CONCLAVE_PROGRAM-}" ]; then
        "${build[@]}" --release -p conclave-cli -p conclave-chaos-tests
        programs="$CARGO_TARGET_DIR/release"
        return
    fi
    "${build[@]}" --workspace "${build_options[@]}" --bins
    programs="$cache/bench-programs"
    install -D -t "$programs" "$CARGO_TARGET_DIR"/debug/*-bench "$CONCLAVE_PROGRAM"{,-agent}
}

need_nextest() {
    local version=0.9.143 found
    export PATH="$cache/tools/bin:$PATH"
    found=$(cargo nextest --version 2>/dev/null | awk 'NR == 1 { print $2 }') || true
    printf '%s\n' "$version" "${found:-0}" | sort --version-sort --check=quiet && return
    say "installing cargo-nextest $version"
    # An unoptimized build is fast enough to run tests, and takes much less time.
    cargo install --quiet --locked --debug --root "$cache/tools" --target-dir "$cache/target-tools" "cargo-nextest@$version"
}

# A virtual environment below the cache, of $python if that is set: need_python NAME PACKAGE... A marker tells a whole one from one that was interrupted.
need_python() {
    local dir="$cache/$1"
    shift
    [ "$(cat "$dir/complete" 2>/dev/null)" = "$*" ] && return
    say "installing $*"
    rm -rf "$dir"
    mkdir -p "$cache"
    "${python:-python3}" -m venv "$dir"
    # With this variable, pip would not compile the packages that have no wheel, and each start would compile them again.
    quietly env -u PYTHONDONTWRITEBYTECODE "$dir/bin/pip" install --disable-pip-version-check "$@"
    printf '%s' "$*" > "$dir/complete"
}

# Like need_python, for the packages that a file lists: need_listed_packages NAME FILE
need_listed_packages() {
    local packages
    mapfile -t packages < <(grep -v '^#' "$repository/$2")
    need_python "$1" "${packages[@]}"
}

# The unmodified command line and Python client of Cloudify, with the packages that users get.
need_cfy() {
    need_listed_packages cloudify-7.0.5 deploy/distribution/cfy-packages.txt
}

# What operations in Python run in, for nodes on this machine. Root's lies outside of its home, which their account may not enter; so must
# the interpreter.
need_operations_python() {
    local root="$cache" python=python3
    [ "$(id -u)" -ne 0 ] || { root=/var/cache/conclave && python=/usr/bin/python3; }
    cache="$root" python="$python" need_listed_packages operations-7.0.5 crates/manager/plugins/src/base-packages.txt
}

# Installs the servers and the Python packages that a node runs, and `cfy`.
need_node_programs() {
    need_packages postgresql rabbitmq-server util-linux python3-venv influxdb
    # `conclave drill` cuts the network with nftables, which needs root.
    [ "$(id -u)" -ne 0 ] || need_packages nftables
    need_operations_python
    python=/usr/bin/python3 need_cfy
}

# Prints a Python 2.7, which Debian no longer has; nothing where there is none.
find_python2() {
    local python
    for python in python2.7 "${PYENV_ROOT:-$HOME/.pyenv}"/versions/2.7.*/bin/python2.7; do
        if "$python" -c '' 2>/dev/null; then
            printf '%s' "$python"
            return
        fi
    done
}

# The unmodified command line of the last 4.x, which had clusters of a kind of its own: need_cfy_4 PYTHON2.
need_cfy_4() {
    local dir="$cache/cloudify-4.6" python2=$1
    [ -e "$dir/complete" ] && return
    # The last of its releases that know that Python.
    need_python virtualenv 'virtualenv<20.22'
    say "installing cloudify==4.6"
    rm -rf "$dir"
    "$cache/virtualenv/bin/virtualenv" --quiet --python "$python2" "$dir" >&2
    quietly env -u PYTHONDONTWRITEBYTECODE "$dir/bin/pip" install --disable-pip-version-check cloudify==4.6
    touch "$dir/complete"
}

# Clients of the Consul API: py-consul, and Patroni, which brings its driver of PostgreSQL; and Prometheus' own parser.
need_consul_clients() {
    need_python consul-clients py-consul==1.8.0 'patroni[consul,psycopg3]==4.1.5' prometheus-client==0.26.0
}

# What stands in for AWS, in one process: for the tests of backups, and of the plugin below.
need_moto() {
    need_python moto-5.2.5 'moto[server,s3]==5.2.5'
}

# Sends requests that nobody thought of, by the API's description.
need_schemathesis() {
    need_python schemathesis-4 'schemathesis>=4,<5'
}

need_openapi_python_client() {
    need_python openapi-python-client-0.29.1 openapi-python-client==0.29.1
}

# Builds the wagon of the AWS plugin from the package index: need_aws_plugin CONCLAVE_PROGRAM
need_aws_plugin() {
    local dir="$cache/cloudify-aws-plugin-3.1.7"
    [ ! -e "$dir/built" ] || return 0
    say "building cloudify-aws-plugin 3.1.7"
    rm -rf "$dir"
    mkdir -p "$dir"
    # The package has no YAML file, and the wagon's users bring their own.
    echo 'plugins: {}' > "$dir/plugin.yaml"
    quietly "$1" plugin build cloudify-aws-plugin==3.1.7 --yaml "$dir/plugin.yaml" --output "$dir"
    touch "$dir/built"
}

# What looks at the console: a linter, a checker of types, and one of what people with disabilities would run into.
need_console_tools() {
    local dir="$cache/console-tools" packages="axe-core@4.14.1 eslint@9.9.1 oidc-provider@9.16.1 playwright-core@1.55.1 typescript@7.1.2"
    [ "$(cat "$dir/complete" 2>/dev/null)" = "$packages" ] && return
    command -v npm >/dev/null 2>&1 || need_packages nodejs npm
    say "installing $packages"
    rm -rf "$dir"
    mkdir -p "$dir"
    # Each is a word of its own.
    # shellcheck disable=SC2086
    npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$dir" $packages >&2
    printf '%s' "$packages" > "$dir/complete"
}

# The program as it was released, built from this repository's history: need_release NUMBER COMMIT [PROFILE]
need_release() {
    local dir="$cache/release-$1" profile=${3-dev} output=debug
    if [ "$profile" = release ]; then
        dir+=-optimized output=release
    fi
    [ -x "$dir/conclave" ] && return
    say "building the released version at commit $2"
    mkdir -p "$dir/source"
    # The releases share their dependencies' artifacts. New file times make cargo rebuild the release's own crates.
    git -C "$repository" archive "$2" | tar -x --touch -C "$dir/source"
    # With the same profiles, each dependency is compiled once, and a benchmark compares only the code. The profiles end
    # both manifests. The development build optimizes none of the project's crates.
    sed -i '/^\[profile\./,$d' "$dir/source/Cargo.toml"
    sed -n '/^conclave-.*opt-level = 1,/d; /^\[profile\./,$p' "$repository/Cargo.toml" >> "$dir/source/Cargo.toml"
    CARGO_INCREMENTAL=0 CARGO_TARGET_DIR="$cache/target-releases" \
        cargo build --quiet --manifest-path "$dir/source/Cargo.toml" --workspace --bin conclave --profile "$profile"
    cp --remove-destination "$cache/target-releases/$output/conclave" "$dir/conclave.new"
    mv "$dir/conclave.new" "$dir/conclave"
    rm -rf "$dir/source"
}

# Sets $baseline to the program that a benchmark compares with: version 0.5, or CONCLAVE_BASELINE, which may be empty.
need_baseline() {
    [ -n "${CONCLAVE_BASELINE+set}" ] || need_release 5 f97da21a release
    baseline=${CONCLAVE_BASELINE-$cache/release-5-optimized/conclave}
}

# A folder of a newer server than Debian's, where its account can reach it; nothing when there is none: find_newer PACKAGE VERSION FOLDER
find_newer() {
    local dir="/var/cache/conclave/${1%-server}-$2"
    if [ ! -d "$dir/$3" ] && [ "$(id -u)" -eq 0 ] && command -v micromamba >/dev/null 2>&1; then
        micromamba create --quiet --yes --prefix "$dir" --channel conda-forge "$1=$2" >&2
    fi
    [ ! -d "$dir/$3" ] || printf '%s' "$dir/$3"
}

# Compiling mdBook takes about a minute. The book needs its search, but not its web server.
need_mdbook() {
    local version=0.5.2
    export PATH="$cache/tools/bin:$PATH"
    [ "$(mdbook --version 2>/dev/null)" != "mdbook v$version" ] || return 0
    need_cargo
    say "installing mdbook $version"
    cargo install --quiet --locked --debug --no-default-features --features search \
        --root "$cache/tools" --target-dir "$cache/target-tools" "mdbook@$version"
}

need_cargo_deny() {
    export PATH="$cache/tools/bin:$PATH"
    command -v cargo-deny >/dev/null 2>&1 || cargo install --quiet --locked --debug --root "$cache/tools" --target-dir "$cache/target-tools" cargo-deny
}

need_cargo_fuzz() {
    export PATH="$cache/tools/bin:$PATH"
    command -v cargo-fuzz >/dev/null 2>&1 || cargo install --quiet --locked --debug --root "$cache/tools" --target-dir "$cache/target-tools" cargo-fuzz
}
