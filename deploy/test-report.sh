# shellcheck shell=bash
# The report at the end of `deploy/test`: the CPU time of the tests, every check that this machine could not run, and
# the counts. The tests append to the files below: `conclave_testkit::require` to `skipped`, and `deploy/measure` to
# the others.
: "${cache:?}"

CONCLAVE_TEST_RUN_DIR=$(mktemp -d)
export CONCLAVE_TEST_RUN_DIR
touch "$CONCLAVE_TEST_RUN_DIR"/{cpu,skipped,started,passed}

# Records tests that are not even started, because their input or the time is missing.
not_tested() { printf '%s\n' "$*" >> "$CONCLAVE_TEST_RUN_DIR/skipped"; }

print_cpu_times() {
    local times="$cache/test-cpu-seconds.txt"
    LC_ALL=C sort --reverse --numeric-sort "$CONCLAVE_TEST_RUN_DIR/cpu" > "$times"
    say "CPU seconds of the run and of its five most expensive tests (all are in $times):"
    awk -v run="the whole run, with the shared servers" '
        index($0, run) { total += $1; next }
        ++tests <= 5 { top = top $0 "\n" }
        END { if (total) printf "%9.2f  %s\n", total, run; printf "%s", top }' "$times" >&2
}

# Takes the exit status of the run.
print_report() {
    local started passed
    [ ! -s "$CONCLAVE_TEST_RUN_DIR/cpu" ] || print_cpu_times
    sort --unique "$CONCLAVE_TEST_RUN_DIR/skipped" | while read -r line; do say "NOT TESTED: $line"; done
    # A test that was killed has recorded only its start.
    started=$(wc -l < "$CONCLAVE_TEST_RUN_DIR/started")
    passed=$(wc -l < "$CONCLAVE_TEST_RUN_DIR/passed")
    rm -r "$CONCLAVE_TEST_RUN_DIR"
    [ "$started" -eq 0 ] || echo "$passed passed, $((started - passed)) failed"
    if [ "$1" -ne 0 ] && [ "$started" -eq "$passed" ]; then
        say "The run failed outside of the tests, or was interrupted; see above."
    fi
}
