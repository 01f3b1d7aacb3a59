# shellcheck shell=bash
# The figures that deploy/release reports. That script sources this file after environment.sh.
: "${repository:?}"

previous_version=0.5.0
previous_commit=0f16ba14
# The previous release's measurements. Its CPU times come from another machine, so they are only a rough comparison.
previous_program_megabytes=88
previous_up_seconds=1545
previous_test_seconds=5950

# Prints the CPU time that the whole machine has used, which includes the servers that a command detaches.
machine_cpu_seconds() {
    awk -v ticks="$(getconf CLK_TCK)" '$1 == "cpu" { printf "%d\n", ($2 + $3 + $4 + $7 + $8) / ticks }' /proc/stat
}

# Runs a command, and stores its CPU time and its duration in seconds: measure_command FILE COMMAND...
measure_command() {
    local cpu_at_start started=$SECONDS
    cpu_at_start=$(machine_cpu_seconds)
    "${@:2}"
    echo "$(($(machine_cpu_seconds) - cpu_at_start)) $((SECONDS - started))" > "$1"
}

# Runs deploy/up and deploy/test in a fresh clone with an empty cache. The figures go to the given directory.
run_readme_commands() (
    # The servers' accounts must be able to enter the cluster's directory.
    work=$(mktemp -d /var/tmp/conclave-release-XXXXXX)
    chmod 755 "$work"
    git clone --quiet "$repository" "$work/clone"
    cd "$work/clone" || exit
    export XDG_CACHE_HOME="$work/cache" CARGO_TARGET_DIR="$work/cache/conclave/target"
    trap 'deploy/down --dir "$work/cluster" --wipe; rm -rf "$work"' EXIT
    measure_command "$1/up.seconds" deploy/up --dir "$work/cluster"
    deploy/down --dir "$work/cluster"
    measure_command "$1/test.seconds" deploy/test
)

# Counts the lines of Rust that match a pattern: count_lines COMMIT PATTERN [PATHSPEC...]
count_lines() { git -C "$repository" grep -hE "$2" "$1" -- '*.rs' "${@:3}" | wc -l; }

print_figure() { printf '%-32s %10s %10s\n' "$@"; }

# Prints a count for the previous release and for this one: print_count NAME PATTERN [PATHSPEC...]
print_count() { print_figure "$1" "$(count_lines "$previous_commit" "${@:2}")" "$(count_lines HEAD "${@:2}")"; }

# Prints the first number in a file, or a dash if its step has not run.
recorded_figure() { if [ -s "$1" ]; then cut -d ' ' -f 1 "$1"; else echo -; fi; }

# print_figures VERSION DIRECTORY
print_figures() {
    local product=(':!chaos-tests' ':!*/tests/*' ':!*/tests.rs')
    print_figure FIGURE "$previous_version" "$1"
    print_count "Lines of Rust, with the tests" ''
    print_count "Background jobs" 'Job::new\(' "${product[@]}" ':!crates/base/runtime'
    print_count "Named durations" 'const \w+: (Duration|FailureTimeout)' "${product[@]}"
    print_figure "Program, MB" "$previous_program_megabytes" "$(recorded_figure "$2/program.megabytes")"
    print_figure "deploy/up, CPU seconds" "$previous_up_seconds" "$(recorded_figure "$2/up.seconds")"
    print_figure "deploy/test, CPU seconds" "$previous_test_seconds" "$(recorded_figure "$2/test.seconds")"
}
