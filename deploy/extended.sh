# shellcheck shell=bash
# The long suites of `deploy/test --extended`. That script sources this file after environment.sh.
: "${cache:?}" "${repository:?}" "${portable_dir:?}" "${oldest_glibc:?}" "${build_options:?}"

suites=(dependencies advisories properties simulations model full files api aws integrations backups killed damaged-servers matrix lifetime lifetime-replays patroni consul load agents image install machines rollback upgrades drills latency composition fuzz)

check_suite_names() {
    local name
    for name in "$@"; do
        [[ " ${suites[*]} " = *" $name "* ]] || { say "unknown suite '$name'; the suites are: ${suites[*]}"; exit 2; }
    done
}

# Prints a JSON array for CI, which runs each suite in its own job. The suite `upgrades` includes `rollback`.
list_suites() {
    local names
    names=$(printf '"%s"\n' "${suites[@]}" | grep -vxF '"rollback"' | paste -sd ,)
    echo "[$names]"
}

# Runs the named suites, or all of them. A failure does not stop the remaining suites.
run_suites() {
    local name started status results=() failed=0
    if [ $# -eq 0 ]; then
        # The suite `upgrades` includes `rollback`.
        for name in "${suites[@]}"; do [ "$name" = rollback ] || set -- "$@" "$name"; done
    fi
    for name in "$@"; do
        say "extended suite: $name"
        started=$SECONDS
        # Bash ignores `set -e` in a command whose status is tested, so the status is read afterwards.
        set +e
        (set -e; "suite_${name//-/_}")
        status=$?
        set -e
        [ "$status" -eq 0 ] || failed=1
        results+=("$(printf '%-16s exit %-3s %5s s' "$name" "$status" $((SECONDS - started)))")
    done
    printf '%s\n' "${results[@]}" >&2
    return "$failed"
}

# Runs the #[ignore] tests whose names match a regular expression.
long_tests() {
    local selection=()
    build_tests -E "test(/$1/)"
    cargo nextest run --cargo-quiet "${selection[@]}" --profile extended --run-ignored only -E "test(/$1/)"
}

suite_dependencies() {
    need_cargo_deny
    cargo deny check bans licenses sources
}

# Downloads the RustSec database from GitHub.
suite_advisories() {
    need_cargo_deny
    cargo deny check advisories
}

# Only property tests have parameters. PROPTEST_CASES would override the small numbers that the expensive ones set.
suite_properties() {
    local names
    names=$(git grep -h -A2 '#\[test\]' -- '*.rs' | grep -oP '^ +fn \K\w+(?=\((?!\)))' | paste -sd '|')
    unset PROPTEST_RNG_SEED
    nextest --stress-count "${CONCLAVE_PROPERTY_ROUNDS-5}" -E "test(/(^|::)($names)\$/)"
}

suite_simulations() {
    CONCLAVE_SIM_SECONDS=${CONCLAVE_SIM_SECONDS-20} nextest --profile extended -E 'test(/simulation::/)'
}

# See docs/development/model-test.md.
suite_model() {
    CONCLAVE_MODEL_SECONDS=${CONCLAVE_MODEL_SECONDS-600} nextest --profile extended -E 'test(=concurrent_users_keep_the_invariants)'
}

# The fault scenarios and full-size variants whose logic a regular test covers more cheaply. Their #[ignore] names this
# suite, so there is no second list to forget.
suite_full() {
    local names
    names=$(git grep -h -A1 '#\[ignore = "extended suite .full.' -- '*.rs' | grep -oP 'fn \K\w+' | paste -sd '|')
    nextest --run-ignored only -E "test(/::($names)\$/)"
}

suite_files() { long_tests '^(many_files|faults::files::large|faults::executions::workdirs)::'; }

suite_api() {
    need_schemathesis
    need_openapi_python_client
    long_tests '^integrations::(generated_clients|openapi_fuzzing)::'
}

suite_aws() {
    if [ -z "${CONCLAVE_CORPUS-}" ]; then
        not_tested "the AWS plugin: CONCLAVE_CORPUS is not set"
        return
    fi
    cargo build --quiet --workspace "${build_options[@]}" --bin conclave
    need_aws_plugin "$CARGO_TARGET_DIR/debug/conclave"
    long_tests '^integrations::aws::'
}

suite_integrations() {
    local vault filter='test(/^integrations::directories_and_vault::active_directory/)'
    need_packages samba samba-ad-provision samba-dsdb-modules samba-vfs-modules
    command -v vault >/dev/null 2>&1 || { vault=$(find_newer vault 2 bin) && PATH="$PATH${vault:+:$vault}"; }
    if command -v vault >/dev/null 2>&1; then
        filter+=' + test(/^integrations::directories_and_vault::vault/)'
    else
        not_tested "HashiCorp Vault: neither vault nor micromamba is installed"
    fi
    nextest --profile extended --run-ignored only -E "$filter"
}

suite_backups() {
    local program package version command test found
    local filter='package(conclave-backup)'
    for program in seaweedfs:4:weed:seaweedfs age:1.3:age:age_program; do
        IFS=: read -r package version command test <<< "$program"
        found=$(find_newer "$package" "$version" bin)
        PATH="${found:+$found:}$PATH"
        if ! command -v "$command" >/dev/null 2>&1; then
            not_tested "$package: neither $command nor micromamba is installed"
            filter="($filter) - test($test)"
        fi
    done
    nextest --profile extended --run-ignored only -E "$filter"
}

suite_killed() { long_tests '^faults::executions::killed_managers::twenty'; }

suite_damaged_servers() {
    long_tests 'a_broker_returns_whichever_file|a_node_gives_up_damaged_metrics|a_node_reports_damaged_and_deleted'
}

# The rows run side by side, because they mostly wait for timeouts.
# CONCLAVE_MATRIX_FAULTS selects rows by name, separated by commas.
suite_matrix() {
    local names
    IFS=, read -ra names <<<"${CONCLAVE_MATRIX_FAULTS-}"
    nextest --run-ignored only -E 'test(/^faults::health::matrix::/) + test(/::matrix_of_/)' "${names[@]}"
}

# Runs the lifetime test with these options. See docs/development/lifetime.md.
lifetime() {
    PYTHONPATH=chaos-tests /usr/bin/python3 -B -m lifetime --program "${CONCLAVE_PROGRAM-$CARGO_TARGET_DIR/debug/conclave}" \
        --aging-tool "$CARGO_TARGET_DIR/debug/age-node" --python-environment "$cache/cloudify-7.0.5" \
        ${CONCLAVE_NEWER_POSTGRES:+--newer-postgres "$CONCLAVE_NEWER_POSTGRES"} "$@"
}

prepare_lifetime() {
    need_packages e2fsprogs procps
    with_progress cargo build --quiet --workspace "${build_options[@]}" --features conclave-chaos-tests/benchmarks \
        --bin age-node
    [ -n "${CONCLAVE_PROGRAM-}" ] || build_development_programs
    CONCLAVE_NEWER_POSTGRES=${CONCLAVE_NEWER_POSTGRES-$(find_newer postgresql 17 bin)}
    [ -n "$CONCLAVE_NEWER_POSTGRES" ] || not_tested "PostgreSQL upgrades in the lifetime test: no newer version was found"
}

suite_lifetime() {
    local options
    read -ra options <<< "${CONCLAVE_LIFETIME-}"
    prepare_lifetime
    lifetime "${options[@]}"
    [ ${#options[@]} -gt 0 ] || lifetime --external-database --minutes 10
}

suite_lifetime_replays() {
    local list failed=0
    prepare_lifetime
    for list in chaos-tests/lifetime/replays/*.steps; do lifetime --replay "$list" --max-restores 3 || failed=1; done
    return "$failed"
}

suite_patroni() { long_tests '^faults::clients::patroni::'; }

suite_consul() {
    local program package version test found
    local filter='test(/^faults::clients::consul::(operations|real_server|vault)::/)'
    for program in consul:1.7.3:real_server vault:2:vault; do
        IFS=: read -r package version test <<< "$program"
        found=$(find_newer "$package" "$version" bin)
        PATH="${found:+$found:}$PATH"
        if ! command -v "$package" >/dev/null 2>&1; then
            not_tested "$package: neither $package nor micromamba is installed"
            filter="($filter) - test(::$test::)"
        fi
    done
    nextest --profile extended --run-ignored only -E "$filter"
}

suite_load() { long_tests '^faults::nodes::load::'; }

suite_agents() {
    need_release 4 6fc64337
    long_tests '^faults::agents::sessions::an_agent_of_the_previous_release'
    # These tests need the statically linked agent, which the next build of the tests replaces.
    build_development_programs
    install -D -t "$cache/static" "$CARGO_TARGET_DIR/debug/conclave" "$CARGO_TARGET_DIR/debug/conclave-agent"
    export CONCLAVE_PROGRAM=${CONCLAVE_PROGRAM-$cache/static/conclave}
    long_tests '^faults::agents::extended::'
}

suite_image() {
    need_packages buildah debootstrap
    long_tests '^install::packaging::the_image'
}

# Sets $deb and $tarball. Their programs are development builds that are linked like those of a release.
need_packaged_programs() {
    local paths needed
    build_portable
    needed=$(needed_glibc "$portable_dir/debug/conclave")
    printf '%s\n' "$needed" "$oldest_glibc" | sort --version-sort --check=quiet || { say "the program needs glibc $needed"; return 1; }
    paths=$(DPKG_DEB_COMPRESSOR_TYPE=none deploy/package --program "$portable_dir/debug/conclave")
    deb=${paths%%$'\n'*} tarball=${paths##*$'\n'}
}

suite_install() {
    local suite postgres
    need_packaged_programs
    for suite in bookworm trixie; do chaos-tests/systems/install-guide "$suite" "$deb"; done
    chaos-tests/systems/tutorial "$deb"
    postgres=$(find_newer postgresql 14 bin)
    if [ -n "$postgres" ]; then
        chaos-tests/systems/tarball "$tarball" "$postgres"
    else
        not_tested "the tarball on Debian 11: micromamba is not installed"
    fi
}

suite_machines() {
    local suite
    need_packaged_programs
    for suite in trixie bookworm; do chaos-tests/systems/virtual-machine "$suite" "$deb"; done
    chaos-tests/systems/system-upgrade "$deb"
}

suite_rollback() {
    need_release 6 0f16ba14
    long_tests '^install::previous_release::'
}

suite_upgrades() {
    suite_rollback
    need_release 1 3c1813c
    need_release 2 45018a3
    need_release 5 f97da21a
    long_tests '^install::(upgrades|older_releases)::release_'
    export CONCLAVE_NEWER_POSTGRES=${CONCLAVE_NEWER_POSTGRES-$(find_newer postgresql 17 bin)}
    if [ -n "$CONCLAVE_NEWER_POSTGRES" ]; then
        long_tests '^install::upgrades::the_database'
    else
        not_tested "a PostgreSQL upgrade: CONCLAVE_NEWER_POSTGRES is not set and micromamba is not installed"
    fi
    export CONCLAVE_NEWER_RABBITMQ=${CONCLAVE_NEWER_RABBITMQ-$(find_newer rabbitmq-server 4 lib/rabbitmq)}
    if [ -n "$CONCLAVE_NEWER_RABBITMQ" ]; then
        long_tests '^install::upgrades::the_brokers'
    else
        not_tested "a RabbitMQ upgrade: CONCLAVE_NEWER_RABBITMQ is not set and micromamba is not installed"
    fi
}

suite_composition() { long_tests '^api::(composition|component_changes)::'; }

suite_drills() { long_tests '^faults::database::drills::'; }

suite_latency() { long_tests '^faults::nodes::self_healing::.*tolerate'; }

suite_fuzz() {
    local target seconds=60
    need_cargo_fuzz
    for target in fuzz/fuzz_targets/*.rs; do
        target=$(basename "$target" .rs)
        say "fuzzing $target for $seconds s"
        mkdir -p "$cache/fuzz/$target"
        # RUSTC_BOOTSTRAP lets the stable compiler accept the sanitizer options.
        RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR="$cache/target-fuzz" cargo fuzz run "$target" "$cache/fuzz/$target" "fuzz/seeds/$target" -- \
            -max_total_time="$seconds" -rss_limit_mb=2048 -timeout=10
    done
}
