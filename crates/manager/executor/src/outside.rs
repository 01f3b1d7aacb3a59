//! What the executor is given of the rest of the node.

use bytes::Bytes;
use conclave_operations::ServiceError;
use conclave_types::EventRecord;

/// Takes log lines and plugin events on their way to the record.
#[async_trait::async_trait]
pub trait LogOutlet: Send + Sync {
    /// Takes one. It waits while too many are under way, and the script that writes them with it.
    async fn send(&self, line: EventRecord);

    /// Waits until the lines that were sent before are recorded. It gives up after some seconds: a workflow's
    /// end must not hang on its logs. What is not recorded by then still will be.
    async fn flush(&self);
}

/// Reads files of the resource tree.
#[async_trait::async_trait]
pub trait Resources: Send + Sync {
    /// The content of a file.
    ///
    /// # Errors
    /// [`ServiceError::NotFound`] when there is none.
    async fn read(&self, path: &str) -> Result<Bytes, ServiceError>;
}
