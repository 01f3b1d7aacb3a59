# shellcheck shell=bash
# The stages of `deploy/test` and `deploy/test --all`. That script sources this file after environment.sh.
: "${build_options:?}"

slices=6
# CI allows 90 minutes, and a slice takes up to ten on a slow machine.
last_slice_minute=75

# Runs the tests of the nextest profile `quick`.
short_run() {
    say "building the tests of the short run (a few minutes on two cores after deploy/up)"
    nextest --profile quick
}

# Runs a command, and records its failure in $failed_stages. A failure does not stop the remaining stages.
stage() {
    local name=$1
    shift
    say "$name (minute $((SECONDS / 60)))"
    "$@" || failed_stages+=("$name")
}

# Runs the built tests that match a filter. In the filter, `default()` stands for the tests of the short run.
run_built_tests() {
    deploy/isolate cargo nextest run --cargo-quiet --workspace "${build_options[@]}" \
        --profile quick --ignore-default-filter --status-level pass --filterset "$@"
}

run_corpus_tests() {
    local public='test(=public_blueprints_give_what_is_expected)'
    if [ -z "${CONCLAVE_CORPUS-}" ]; then
        not_tested "public blueprints and policies: CONCLAVE_CORPUS is not set"
        return
    elif [ -e "$CONCLAVE_CORPUS/resources/policies/scale.clj" ]; then
        public+=' + test(=public_scaling_policy_becomes_moving_average)'
    else
        not_tested "the public scaling policy: CONCLAVE_CORPUS has no resources/policies/scale.clj"
    fi
    stage "tests of the public corpus" run_built_tests "$public" --run-ignored only
}

# Runs the tests that match a filter in slices. The commit chooses the first, so that CI does not always omit the same.
run_slices() {
    local commit offset slice
    commit=$(git rev-parse --short=7 HEAD 2>/dev/null) || commit=0
    for ((offset = 0; offset < slices; offset++)); do
        slice=$(((16#$commit + offset) % slices + 1))
        if [ "${CI-}" = true ] && [ "$SECONDS" -ge $((last_slice_minute * 60)) ]; then
            not_tested "slice $slice of $slices of the cluster tests: CI has run for $last_slice_minute minutes"
        else
            stage "slice $slice of $slices of the cluster tests" run_built_tests "$1" --partition "hash:$slice/$slices"
        fi
    done
}

full_run() {
    local failed_stages=() guarantees sliced
    optimize_build
    need_all_test_tools
    say "building all tests (the whole run takes an hour or more on two cores)"
    # The tests run without a network.
    cargo fetch --quiet --target host-tuple
    with_progress cargo build --quiet --workspace "${build_options[@]}" --bins --tests
    cargo nextest list --cargo-quiet --workspace "${build_options[@]}" --message-format json |
        /usr/bin/python3 deploy/select_tests.py --verify
    guarantees=$("$CARGO_TARGET_DIR/debug/conclave-xtask" guarantee-tests | paste -sd '|')
    sliced="binary_id(conclave-chaos-tests::cluster) - default() - test(/::($guarantees)\$/)"

    stage "tests of the short run" run_built_tests 'default()'
    stage "linters" deploy/lint
    stage "unit tests of the lifetime test" /usr/bin/python3 -B -m unittest discover \
        --start-directory chaos-tests/lifetime/tests --top-level-directory chaos-tests
    run_corpus_tests
    stage "tests of the crates and of the guarantees" run_built_tests "all() - default() - ($sliced)"
    run_slices "$sliced"

    for name in "${failed_stages[@]}"; do say "FAILED: $name"; done
    [ ${#failed_stages[@]} -eq 0 ]
}
