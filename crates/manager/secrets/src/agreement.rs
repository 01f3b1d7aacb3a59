//! Where the keys are: the settings that the cluster agrees on.

use imbl::OrdMap;
use serde_json::Value;

use crate::SecretError;

/// The cluster's settings, by name.
pub(crate) type Settings = OrdMap<String, Value>;

/// Settings that all nodes agree on.
#[async_trait::async_trait]
pub trait Agreement: Send + Sync {
    /// As this node knows them: others may have changed some since.
    fn known(&self) -> OrdMap<String, Value>;

    /// With every change that was made before this was asked.
    ///
    /// # Errors
    /// [`SecretError::Unavailable`] without a majority.
    async fn latest(&self) -> Result<OrdMap<String, Value>, SecretError>;

    /// Stores one.
    ///
    /// # Errors
    /// [`SecretError::Unavailable`] without a majority.
    async fn put(&self, name: String, value: Value) -> Result<(), SecretError>;
}
