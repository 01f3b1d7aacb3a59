//! Ties an open storage to one target. Its location can become an empty mount point or another target at any time, and
//! objects under the previous key would damage that target.

use serde::Deserialize;

use crate::target::TARGET_FILE;

/// The ID in a target's [`TARGET_FILE`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct TargetIdentity {
    pub(super) id: String,
}

impl TargetIdentity {
    /// Fails unless `file`, the current content of [`TARGET_FILE`], has this ID.
    pub(super) fn check(&self, file: Option<&[u8]>) -> std::io::Result<()> {
        let problem = match file.map(serde_json::from_slice::<Self>) {
            Some(Ok(found)) if found == *self => return Ok(()),
            Some(Ok(_)) => "another target has replaced the one that was opened".to_owned(),
            Some(Err(error)) => format!("its {TARGET_FILE} is damaged: {error}"),
            None => format!("it has no {TARGET_FILE}: if it is a share, check that it is mounted"),
        };
        Err(std::io::Error::other(problem))
    }
}
