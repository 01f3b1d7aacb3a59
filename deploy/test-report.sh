# shellcheck shell=bash
# The report at the end of `deploy/test`: the CPU time of the tests, and every check that this machine could not run.
# The tests append to two files: `deploy/measure` writes `cpu`, and `conclave_testkit::require` writes `skipped`.
: "${cache:?}"

CONCLAVE_TEST_RUN_DIR=$(mktemp -d)
export CONCLAVE_TEST_RUN_DIR
touch "$CONCLAVE_TEST_RUN_DIR/cpu" "$CONCLAVE_TEST_RUN_DIR/skipped"

# Records tests that are not even started, because their input is missing.
not_tested() { printf '%s\n' "$*" >> "$CONCLAVE_TEST_RUN_DIR/skipped"; }

print_report() {
    local times="$cache/test-cpu-seconds.txt"
    if [ -s "$CONCLAVE_TEST_RUN_DIR/cpu" ]; then
        LC_ALL=C sort --reverse --numeric-sort "$CONCLAVE_TEST_RUN_DIR/cpu" > "$times"
        say "CPU seconds of the run and of its ten most expensive tests (all are in $times):"
        awk '/ the whole run/ || ++tests <= 10' "$times" >&2
    fi
    sort --unique "$CONCLAVE_TEST_RUN_DIR/skipped" | while read -r line; do say "NOT TESTED: $line"; done
    rm -r "$CONCLAVE_TEST_RUN_DIR"
}
