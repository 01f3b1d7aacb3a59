//! Prepares InfluxDB's directory for a start, and gives up what is damaged. All functions block.

use std::io;
use std::os::unix::fs::DirBuilderExt;

use conclave_runtime::account::Account;
use conclave_runtime::process::Preparation;

use crate::{Metrics, damage};

impl Metrics {
    /// Returns whether a trial with new files must precede the start.
    pub(crate) fn prepare_files(&self) -> io::Result<bool> {
        let dir = &self.options.dir;
        let account = Account::for_children(&self.options.account).map_err(io::Error::other)?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        account.chown(dir).map_err(io::Error::other)?;
        let preparation = if damage::lacks_catalog(dir)? {
            Preparation::SetAside("the catalog of its databases is missing")
        } else {
            self.files.prepare()?
        };
        match &preparation {
            Preparation::Nothing => {}
            Preparation::Trial(trial_dir) => account.chown(trial_dir).map_err(io::Error::other)?,
            Preparation::SetAside(evidence) => {
                (self.options.record_loss)("all stored metrics", evidence)?;
                self.files.set_aside()?;
            }
        }
        self.note_missing_history()?;
        damage::remove_damaged_indexes(dir)?;
        damage::start_new_wal_segments(dir)?;
        Ok(matches!(preparation, Preparation::Trial(_)))
    }

    /// Reports the points that a server has started without, and makes the files of its start durable.
    pub(crate) fn keep_files(&self) -> io::Result<()> {
        self.files.record_working();
        let rejected = damage::rejected_point_files(&self.options.dir)?;
        if !rejected.is_empty() {
            let evidence = format!("{} of its files of points cannot be read", rejected.len());
            (self.options.record_loss)("some stored metrics", &evidence)?;
            self.starts.record_data_loss();
            self.require_history_copy()?;
        }
        // The new name shows that the loss is recorded. The server deletes the file when its shard expires.
        for file in rejected {
            std::fs::rename(&file, file.with_extension("damaged"))?;
        }
        self.files.sync()
    }
}
