//! A standalone binary with the `ctx` command and the helpers, for tests and for machines without `conclave`.

fn main() {
    std::process::exit(conclave_operations::run_as_command().unwrap_or(2));
}
