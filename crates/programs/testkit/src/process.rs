//! A guard for a server process that a test starts.

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use crate::wait_until;

/// A server process. Dropping this value kills it.
pub struct TestServer(Child);

impl TestServer {
    /// Starts the command without input, and discards its standard output.
    ///
    /// # Panics
    /// If the program cannot be started.
    #[must_use]
    pub fn spawn(command: &mut Command) -> Self {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        Self(child.unwrap_or_else(|error| panic!("failed to start {command:?}: {error}")))
    }

    /// Starts the command and waits until it accepts connections on a port of 127.0.0.1.
    ///
    /// # Panics
    /// If the program cannot be started, exits or does not listen.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the connection stays on this machine")]
    pub fn listening(command: &mut Command, port: u16) -> Self {
        let mut server = Self::spawn(command);
        wait_until(&format!("the start of {command:?}"), || {
            let exit = server.0.try_wait().expect("failed to check the server process");
            assert_eq!(exit, None, "{command:?} exited before it listened on port {port}");
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        server
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("failed to stop process {}: {error}", self.0.id());
        }
    }
}
