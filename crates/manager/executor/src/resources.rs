//! The interface through which the executor reads the node's resource files.

use bytes::Bytes;
use conclave_operations::ServiceError;

/// Reads files of the resource tree.
#[async_trait::async_trait]
pub trait Resources: Send + Sync {
    /// Returns the content of a file.
    ///
    /// # Errors
    /// [`ServiceError::NotFound`] if the file does not exist.
    async fn read(&self, path: &str) -> Result<Bytes, ServiceError>;
}
