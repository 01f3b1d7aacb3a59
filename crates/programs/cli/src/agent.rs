//! `conclave agent` as a program of its own: small, and linked statically for hosts (`build_programs` of deploy/environment.sh).

fn main() -> std::process::ExitCode {
    conclave_agent::main()
}
