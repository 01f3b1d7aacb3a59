//! Access to the replicated cluster settings, where the keys are stored.

use imbl::OrdMap;
use serde_json::Value;

use crate::SecretError;

/// The cluster's settings, by name.
pub(crate) type Settings = OrdMap<String, Value>;

/// A store of settings that are replicated to all nodes.
#[async_trait::async_trait]
pub trait SettingsStore: Send + Sync {
    /// Returns this node's local copy, which may be stale.
    fn local(&self) -> OrdMap<String, Value>;

    /// Returns the settings including every change that was committed before the call (a linearizable read).
    ///
    /// # Errors
    /// [`SecretError::Unavailable`] if there is no quorum.
    async fn latest(&self) -> Result<OrdMap<String, Value>, SecretError>;

    /// Stores a setting.
    ///
    /// # Errors
    /// [`SecretError::Unavailable`] if there is no quorum.
    async fn put(&self, name: String, value: Value) -> Result<(), SecretError>;
}
