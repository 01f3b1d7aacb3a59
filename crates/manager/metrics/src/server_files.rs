//! Prepares InfluxDB's directory for a start, and gives up what is damaged. All functions block.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use conclave_runtime::account::Account;
use conclave_runtime::process::Preparation;

use crate::file_listing::FileListing;
use crate::point_file::{self, Verdict};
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
        } else if !is_set_aside {
            self.give_up_damaged_points()?;
        }
        // The loss is recorded, and the start may shorten the log again.
        match std::fs::remove_file(self.listing_file()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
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

    fn listing_file(&self) -> PathBuf {
        self.options.dir.with_extension("files.json")
    }

    /// Finds the points that the server would lose silently. It records the loss before it removes the evidence.
    fn give_up_damaged_points(&self) -> io::Result<()> {
        let dir = &self.options.dir;
        let earlier = FileListing::load(&self.listing_file())?;
        let listing = FileListing::read(dir)?;
        let incomplete_shards = listing.count_shards_with_losses(&earlier);
        let zeroed_segments = damage::zeroed_wal_segments(dir)?;
        let mut unreadable = Vec::new();
        let mut repairs = Vec::new();
        for file in listing.files_to_check(&earlier) {
            let path = dir.join(file);
            match point_file::check(&path)? {
                Verdict::Intact => {}
                Verdict::Unreadable => unreadable.push(path),
                Verdict::DamagedBlocks(repair) => repairs.push((path, repair)),
            }
        }
        let findings = [
            (incomplete_shards, "shards with a missing or shortened file"),
            (zeroed_segments.len(), "zeroed segments of its write-ahead log"),
            (unreadable.len(), "unreadable files of points"),
            (repairs.len(), "files of points with damaged blocks"),
        ];
        let present = findings.iter().filter(|(count, _)| *count > 0);
        let evidence: Vec<String> = present.map(|(count, name)| format!("{name}: {count}")).collect();
        if evidence.is_empty() {
            return Ok(());
        }
        self.give_up("some stored metrics", &evidence.join("; "))?;
        for (path, intact_length) in zeroed_segments {
            std::fs::File::options()
                .write(true)
                .open(path)?
                .set_len(intact_length)?;
        }
        for (path, repair) in repairs {
            // The repair needs room for a copy. Without it, the server would never start.
            if let Err(error) = repair.apply(&path) {
                tracing::warn!(%error, path = %path.display(), "failed to keep the intact blocks of a file of points");
                unreadable.push(path);
            }
        }
        // The server deletes such a file when its shard expires.
        for path in unreadable {
            std::fs::rename(&path, path.with_extension("tsm.damaged"))?;
        }
        Ok(())
    }

    /// Stores the current list of files, unless the running server lacks one of the stored list. Returns whether it
    /// lacks one. The files can change during the listing, so a single such result proves nothing.
    pub(crate) fn update_listing(&self) -> io::Result<bool> {
        let earlier = FileListing::load(&self.listing_file())?;
        let listing = FileListing::read(&self.options.dir)?;
        let lacks_files = listing.count_shards_with_losses(&earlier) > 0;
        if !lacks_files && listing != earlier {
            listing.store(&self.listing_file())?;
        }
        Ok(lacks_files)
    }

    /// Reports the points that a server has started without, and makes the files of its start durable.
    pub(crate) fn keep_files(&self) -> io::Result<()> {
        self.files.record_working();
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
