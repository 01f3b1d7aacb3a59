//! Which of the installed versions of RabbitMQ is used.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::layout::Layout;
use crate::error::MessagingError;

/// Where Debian's package puts the server; one folder a version in it.
const INSTALLED: &str = "/usr/lib/rabbitmq/lib";
/// Erlang's starter, by package and by hand.
const STARTERS: [&str; 2] = ["/usr/lib/erlang/bin/erl", "/usr/local/lib/erlang/bin/erl"];

/// The installed programs.
#[derive(Debug, Clone)]
pub(crate) struct Programs {
    /// The folder with `plugins` in it, where the server's own code is, too.
    pub(crate) home: PathBuf,
    pub(crate) erl: PathBuf,
    /// Differs when other programs have been installed in their place.
    pub(crate) edition: String,
    /// A newer version that is installed beside them.
    pub(crate) newer: Option<String>,
}

impl Programs {
    /// The configured version, or the installed one that fits the data.
    pub(crate) fn find(configured: Option<&Path>, layout: &Layout) -> Result<Self, MessagingError> {
        let (home, newer) = match configured {
            Some(home) => (home.to_owned(), None),
            None => fitting(Path::new(INSTALLED), layout)?,
        };
        if !home.join("plugins").is_dir() {
            return Err(MessagingError::NotInstalled {
                what: "RabbitMQ's folder `plugins`",
                folder: home,
            });
        }
        // A newer RabbitMQ needs a newer Erlang, which may have come with it.
        let own = home.with_file_name("erlang").join("bin/erl");
        let erl = [own]
            .into_iter()
            .chain(STARTERS.map(PathBuf::from))
            .find(|path| path.exists());
        let erl = erl.ok_or_else(|| MessagingError::NotInstalled {
            what: "Erlang's program `erl`",
            folder: PathBuf::from(STARTERS[0]),
        })?;
        let edition = edition(&home, &erl);
        Ok(Self {
            home,
            erl,
            edition,
            newer,
        })
    }
}

/// By the times of a file of Erlang's package and of a folder of RabbitMQ's: an update of the same version has the same paths.
fn edition(home: &Path, erl: &Path) -> String {
    let entries = std::fs::read_dir(home.join("plugins")).into_iter().flatten().flatten();
    let server = entries.map(|entry| entry.path()).find(|path| {
        path.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"rabbit-"))
    });
    let server = server.map_or_else(|| home.to_owned(), |folder| folder.join("ebin"));
    let changed = |path: &Path| {
        let facts = std::fs::metadata(path);
        // What cannot be looked at cannot be started either.
        facts.map_or(0, |facts| facts.mtime())
    };
    format!("{} {}", changed(erl), changed(&server))
}

/// The version that has written the data, or the newest where that one is gone; and a newer one.
fn fitting(root: &Path, layout: &Layout) -> Result<(PathBuf, Option<String>), MessagingError> {
    let folders = std::fs::read_dir(root).into_iter().flatten().flatten();
    let versions = folders.filter_map(|entry| {
        let version = entry.file_name().to_str()?.strip_prefix("rabbitmq_server-")?.to_owned();
        let numbers: Vec<u32> = version.split('.').map_while(|part| part.parse().ok()).collect();
        Some((numbers, version, entry.path()))
    });
    let mut versions: Vec<_> = versions.collect();
    versions.sort();
    let newest = versions.last().ok_or_else(|| MessagingError::NotInstalled {
        what: "RabbitMQ",
        folder: root.to_owned(),
    })?;
    let written_by = layout.written_by();
    let used = versions
        .iter()
        .find(|(.., home)| Some(home) == written_by.as_ref())
        .unwrap_or(newest);
    Ok((used.2.clone(), (used != newest).then(|| newest.1.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_version_is_taken_when_the_one_in_use_is_gone() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::new(root.path());
        assert!(fitting(root.path(), &layout).is_err());
        let homes = ["rabbitmq_server-3.9.27", "rabbitmq_server-3.10.8", "other-9"].map(|name| root.path().join(name));
        homes.iter().for_each(|home| std::fs::create_dir(home).unwrap());
        let [old, new, _] = homes;
        layout.hand_to(&old).unwrap();
        assert_eq!(
            fitting(root.path(), &layout).unwrap(),
            (old.clone(), Some("3.10.8".into()))
        );
        std::fs::remove_dir(old).unwrap();
        assert_eq!(fitting(root.path(), &layout).unwrap(), (new, None));
    }
}
