//! The part of `conclave backup restore` that restores the files and the Consul keys.

use anyhow::{Result, bail};
use conclave_backup::state::{self, ArchivedState};
use conclave_backup::{RestoreSource, RestoredDatabase};
use conclave_cluster_state::database::Lsn;
use conclave_config::NodeConfig;
use conclave_consensus::StoppedNode;
use conclave_filesync::{FilePath, PACKS_DIR, StoppedChunkStore};
use conclave_node::describe_missing_files;

use super::progress;
use super::restore::RestoreCommand;

/// The result of restoring the files.
#[derive(Default)]
pub(super) struct RestoredFiles {
    /// Number of restored files, or `None` if the files were left unchanged.
    pub(super) restored: Option<usize>,
    pub(super) missing: Vec<FilePath>,
    pub(super) ends_early_at: Option<Lsn>,
    pub(super) uncertain_until: Option<jiff::Timestamp>,
}

fn is_pack(path: &FilePath) -> bool {
    path.first_component() == PACKS_DIR.as_bytes()
}

impl RestoreCommand {
    /// Downloads the files' contents, and changes the state of `stopped` in memory.
    pub(super) async fn restore_files(
        &self,
        config: &NodeConfig,
        source: &RestoreSource,
        restored: &RestoredDatabase,
        stopped: &mut StoppedNode,
        is_new: bool,
    ) -> Result<RestoredFiles> {
        let archived = match source.state(restored).await {
            Err(error) if self.database_only && self.allow_missing_files => {
                eprintln!("warning: the directories of deployments may be incomplete: {error:#}");
                None
            }
            archived => archived?,
        };
        let Some(ArchivedState {
            mut snapshot,
            ends_early_at,
            uncertain_until,
        }) = archived
        else {
            return Ok(RestoredFiles::default());
        };
        if self.database_only {
            // The restored database refers to the packs of its own time, which may have been collected since.
            snapshot.retain_files(is_pack);
        } else if let Some(end) = ends_early_at.filter(|_| !self.allow_missing_files) {
            bail!(
                "the database reaches {}, but files are archived only up to {end}: restore to that position with \
                 `--to-lsn {end}`, or add --allow-missing-files",
                restored.reached
            );
        }
        if is_new {
            // A node keeps each content in its chunk store, and again as a file.
            conclave_backup::check_space(&config.data_dir, 2 * snapshot.content_bytes(), "restoring the files")?;
        }
        let store = Some(StoppedChunkStore::open(&config.data_dir)?);
        let report = progress::printer(&self.node);
        let missing = state::fetch_files(&source.repository, source.system_id(), &snapshot, store, &*report).await?;
        if !missing.is_empty() && !self.allow_missing_files {
            bail!(
                "{}. To restore everything else, add --allow-missing-files",
                describe_missing_files(&missing)
            );
        }
        snapshot.remove_files(&missing);
        if self.database_only {
            stopped.apply(snapshot.into_additions())?;
            return Ok(RestoredFiles {
                missing,
                ..RestoredFiles::default()
            });
        }
        if is_new {
            // A state from `conclave cluster restore` refers to file contents that this node does not have.
            stopped.forget_files();
        }
        for command in snapshot.commands(stopped.state()) {
            stopped.apply(command)?;
        }
        let restored = Some(snapshot.files().count());
        Ok(RestoredFiles {
            restored,
            missing,
            ends_early_at,
            uncertain_until,
        })
    }
}
