//! What the executor is given of the rest of the node.

use bytes::Bytes;
use conclave_operations::ServiceError;

/// Reads files of the resource tree.
#[async_trait::async_trait]
pub trait Resources: Send + Sync {
    /// The content of a file.
    ///
    /// # Errors
    /// [`ServiceError::NotFound`] when there is none.
    async fn read(&self, path: &str) -> Result<Bytes, ServiceError>;
}
