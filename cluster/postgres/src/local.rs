//! Direct access to this node's server, for components in this process that maintain it alongside the driver.

use conclave_types::Credential;
use std::path::PathBuf;

/// Location and credentials for reaching this node's server without the proxy. Callers must use
/// [`crate::Database::serving_epoch`] to check whether the server is the primary.
#[derive(Debug, Clone)]
pub struct LocalServer {
    /// Directory of the server's Unix socket.
    pub socket_dir: PathBuf,
    /// The port number in the socket's file name.
    pub port: u16,
    /// The password of [`crate::SUPERUSER`].
    pub password: Credential,
    /// The server's data directory.
    pub data: PathBuf,
}
