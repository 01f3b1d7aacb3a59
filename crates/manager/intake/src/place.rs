//! The place of a blueprint among the resource files. It is taken before the record knows of the blueprint, so that none is ever without
//! its files.

use std::path::PathBuf;

use conclave_filesync::{Expected, FileSync, FileSyncError, RememberedTree};
use conclave_store::StoreError;

use crate::Intake;
use crate::error::IntakeError;

/// Where an upload has put its files.
pub(crate) struct Place {
    /// What was there before.
    before: Vec<RememberedTree>,
    /// Each with the folder that it was made of.
    trees: [(String, PathBuf); 2],
    version: u64,
}

pub(crate) fn taken(tenant: &str, id: &str) -> IntakeError {
    StoreError::Conflict(format!("blueprint with id={id} already exists on tenant `{tenant}`")).into()
}

impl Place {
    /// Puts the folders with a blueprint's files and with its archive, in one change, where nothing is. What an upload that was cut off has
    /// left there is replaced; of two uploads at once, one is refused, so that their files never mix.
    pub(crate) async fn take(
        intake: &Intake,
        tenant: &str,
        id: &str,
        unpacked: PathBuf,
        packed: PathBuf,
    ) -> Result<Self, IntakeError> {
        let trees = [
            (format!("blueprints/{tenant}/{id}"), unpacked),
            (format!("uploaded-blueprints/{tenant}/{id}"), packed),
        ];
        for _attempt in 0..2 {
            let before = trees.iter().map(|(tree, _)| intake.files.remember(tree));
            let before = before.collect::<Result<Vec<_>, _>>()?;
            // What was looked at before this holds as long as the trees are as they were then.
            if intake.store.blueprint_exists(tenant, id).await? {
                break;
            }
            let puts = trees.iter().cloned().zip(&before);
            let puts = puts.map(|((tree, folder), before)| (tree.into_bytes(), folder, before.expected()));
            match intake.files.put_trees(puts.collect()).await {
                Ok(version) => return Ok(Self { before, trees, version }),
                Err(FileSyncError::Conflict(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(taken(tenant, id))
    }

    /// The record has decided for this upload. If another one took the place before that, it is taken back.
    pub(crate) async fn keep(self, files: &FileSync) -> Result<(), IntakeError> {
        let is_ours =
            |(tree, _): &(String, PathBuf)| files.entry(tree).is_some_and(|found| found.version == self.version);
        if !self.trees.iter().all(is_ours) {
            let ours = self
                .trees
                .map(|(tree, folder)| (tree.into_bytes(), folder, Expected::Anything));
            files.put_trees(ours.into()).await?;
        }
        Ok(())
    }

    /// Leaves everything as it was before, unless somebody else has put something there since.
    pub(crate) async fn give_back(self, files: &FileSync) {
        let expected = Expected::Version(self.version);
        let before = self.before.into_iter().map(|tree| (tree, expected)).collect();
        if let Err(error) = files.put_back(before).await {
            tracing::warn!(trees = ?self.trees.map(|(tree, _)| tree), %error, "failed to remove the files of a rejected upload");
        }
    }
}
