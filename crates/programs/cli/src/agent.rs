//! `conclave agent` as a small standalone binary. `build_programs` in deploy/environment.sh links it statically for
//! agent hosts.

fn main() -> std::process::ExitCode {
    conclave_agent::main()
}
