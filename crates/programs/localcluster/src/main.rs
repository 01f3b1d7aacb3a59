//! `conclave-local`: the former name of `conclave local`, for scripts that use it.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    let program = match std::env::current_exe() {
        Ok(own_path) => own_path.with_file_name("conclave"),
        Err(error) => {
            eprintln!("conclave-local: failed to find its own path: {error}");
            return ExitCode::FAILURE;
        }
    };
    let error = Command::new(&program)
        .arg("local")
        .args(std::env::args_os().skip(1))
        .exec();
    eprintln!("conclave-local: start {}: {error}", program.display());
    ExitCode::FAILURE
}
