//! Prepares InfluxDB's directory for a start, and gives up what is damaged. All functions block.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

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
        let is_set_aside = matches!(preparation, Preparation::SetAside(_));
        if !is_set_aside && self.has_lost_all_files()? {
            self.give_up("all stored metrics", "its files have disappeared")?;
        }
        self.note_missing_history()?;
        damage::remove_damaged_indexes(dir)?;
        damage::start_new_wal_segments(dir)?;
        Ok(matches!(preparation, Preparation::Trial(_)))
    }

    /// The configuration and the progress of the copy are beside the server's directory. Only a server that has run and
    /// had the whole history has the first without the second.
    fn has_lost_all_files(&self) -> io::Result<bool> {
        let had_history = self.config_file().try_exists()? && !self.history_progress_file().try_exists()?;
        Ok(had_history && !self.options.dir.join("meta").try_exists()?)
    }

    pub(crate) fn config_file(&self) -> PathBuf {
        self.options.dir.with_extension("conf")
    }

    /// Records a loss in the history and the status, and makes the node copy the metrics again.
    fn give_up(&self, lost: &str, evidence: &str) -> io::Result<()> {
        (self.options.record_loss)(lost, evidence)?;
        self.starts.record_data_loss();
        self.require_history_copy()
    }

    /// Returns whether the next start will discard a part of the write-ahead log. That start also removes the evidence,
    /// so the copy becomes due now.
    pub(crate) fn check_wal(&self) -> io::Result<bool> {
        let is_zeroed = damage::has_zeroed_wal(&self.options.dir)?;
        if is_zeroed {
            self.require_history_copy()?;
        }
        Ok(is_zeroed)
    }

    /// Reports the points that a server has started without, and makes the files of its start durable.
    pub(crate) fn keep_files(&self, had_zeroed_wal: bool) -> io::Result<()> {
        self.files.record_working();
        if had_zeroed_wal {
            self.give_up("some stored metrics", "a part of its write-ahead log was zeroed")?;
        }
        let rejected = damage::rejected_point_files(&self.options.dir)?;
        if !rejected.is_empty() {
            let evidence = format!("{} of its files of points cannot be read", rejected.len());
            self.give_up("some stored metrics", &evidence)?;
        }
        // The new name shows that the loss is recorded. The server deletes the file when its shard expires.
        for file in rejected {
            std::fs::rename(&file, file.with_extension("damaged"))?;
        }
        self.files.sync()
    }
}
