//! Restores the files and the Consul keys.

use anyhow::{Result, ensure};
use conclave_backup::state::{self, Snapshot};
use conclave_consensus::StoppedNode;
use conclave_filesync::{FilePath, PACKS_DIR, StoppedChunkStore};
use conclave_node::describe_missing_files;

use crate::procedure::Restore;

fn is_pack(path: &FilePath) -> bool {
    path.first_component() == PACKS_DIR.as_bytes()
}

impl Restore<'_> {
    /// Fails with a description of lost files, or turns it into a warning if the operator has allowed that loss.
    pub(crate) fn report_lost_files(&mut self, problem: String) -> Result<()> {
        ensure!(
            self.request.allow_missing_files,
            "{problem}. To restore everything else, add --allow-missing-files"
        );
        self.warnings.push(problem);
        Ok(())
    }

    /// Downloads the contents, and changes the state of `stopped` in memory. Returns the number of files, unless only
    /// the database is restored.
    pub(crate) async fn restore_files(
        &mut self,
        system_id: &str,
        mut snapshot: Snapshot,
        stopped: &mut StoppedNode,
        is_new: bool,
    ) -> Result<Option<usize>> {
        let data_dir = &self.config.data_dir;
        if self.request.database_only {
            // The restored database refers to the packs of its own time, which may have been collected since.
            snapshot.retain_files(is_pack);
        }
        if is_new {
            // A node keeps each content in its chunk store, and again as a file.
            conclave_backup::check_space(data_dir, 2 * snapshot.content_bytes(), "restoring the files")?;
        }
        let store = Some(StoppedChunkStore::open(data_dir)?);
        let missing = state::fetch_files(&self.repository, system_id, &snapshot, store, &*self.request.report).await?;
        if !missing.is_empty() {
            let problem = describe_missing_files(&missing);
            self.report_lost_files(format!(
                "{problem}. Objects in cold storage must be restored in the bucket first"
            ))?;
        }
        snapshot.remove_files(&missing);
        self.missing_files.extend(missing.iter().map(ToString::to_string));
        if self.request.database_only {
            stopped.apply(snapshot.into_additions())?;
            return Ok(None);
        }
        if is_new {
            // A state from `conclave cluster restore` refers to file contents that this node does not have.
            stopped.forget_files();
        }
        for command in snapshot.commands(stopped.state()) {
            stopped.apply(command)?;
        }
        Ok(Some(snapshot.files().count()))
    }
}
