//! Tests whether a target has the features that backups need.

use bytes::Bytes;
use serde::Serialize;

use super::Storage;
use crate::BackupError;

const CONDITIONAL_WRITES: &str =
    "conditional writes (If-None-Match in S3; hard links or RENAME_NOREPLACE in a directory)";

/// A feature that a target lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MissingFeature {
    pub feature: &'static str,
    /// Whether backups are impossible without the feature.
    pub is_required: bool,
    /// What happened when the feature was tried.
    pub reason: String,
}

impl std::fmt::Display for MissingFeature {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the target does not support {}: {}", self.feature, self.reason)
    }
}

impl Storage {
    /// Tries each feature with temporary objects, and returns the ones that fail.
    ///
    /// # Errors
    /// Fails if nothing can be written at all.
    pub(crate) async fn missing_features(&self) -> Result<Vec<MissingFeature>, BackupError> {
        let directory = format!("target.check-{}", uuid::Uuid::new_v4());
        let plain = format!("{directory}/plain");
        self.overwrite(&plain, Bytes::from_static(b"first")).await?;
        let results = [
            ("reading what was just written", true, self.try_reading(&plain).await),
            (CONDITIONAL_WRITES, true, self.try_conditional_writes(&directory).await),
            (
                "listing what was just written",
                true,
                self.try_listing(&directory).await,
            ),
            (
                "deletion, which pruning needs",
                false,
                self.try_deletion(&directory).await,
            ),
        ];
        let missing = results.into_iter().filter_map(|(feature, is_required, result)| {
            let reason = result.err()?.to_string();
            Some(MissingFeature {
                feature,
                is_required,
                reason,
            })
        });
        Ok(missing.collect())
    }

    async fn try_reading(&self, name: &str) -> Result<(), BackupError> {
        let content = Bytes::from_static(b"second");
        self.overwrite(name, content.clone()).await?;
        expect(self.get(name).await? == Some(content), "it returned other content")
    }

    async fn try_conditional_writes(&self, directory: &str) -> Result<(), BackupError> {
        let name = format!("{directory}/conditional");
        let is_created = self.create(&name, Bytes::from_static(b"first")).await?;
        expect(is_created, "it rejected a new object")?;
        let is_replaced = self.create(&name, Bytes::from_static(b"second")).await?;
        expect(!is_replaced, "it overwrote an existing object")
    }

    async fn try_listing(&self, directory: &str) -> Result<(), BackupError> {
        let listed = self.list(directory, "p").await?;
        let is_listed = listed.iter().any(|object| object.name == "plain");
        expect(is_listed, "an object is missing from the listing")
    }

    async fn try_deletion(&self, directory: &str) -> Result<(), BackupError> {
        self.remove_directory(directory).await?;
        let left = self.list(directory, "").await?;
        expect(left.is_empty(), "a deleted object is still listed")
    }
}

fn expect(holds: bool, otherwise: &str) -> Result<(), BackupError> {
    holds.then_some(()).ok_or_else(|| BackupError::Other(otherwise.into()))
}
