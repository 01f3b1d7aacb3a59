//! Writes to standard output, which may be closed at any time, as in `conclave … | head`.

use std::fmt::Display;
use std::io::{ErrorKind, Write};

/// Prints a line. If the reader has closed the pipe, the program exits quietly, like other Unix tools.
pub(crate) fn print_line(text: impl Display) {
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => {
            eprintln!("conclave: write to standard output: {error}");
            std::process::exit(1);
        }
    }
}
