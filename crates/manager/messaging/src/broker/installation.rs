//! Selects one of the installed versions of RabbitMQ.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::layout::Layout;
use crate::error::MessagingError;

/// The directories in which packages install the server, with one subdirectory per version.
const INSTALL_ROOTS: [&str; 3] = [
    "/usr/lib/rabbitmq/lib",
    "/usr/lib64/rabbitmq/lib",
    "/usr/local/lib/rabbitmq/lib",
];
/// The paths of `erl` for packaged and manual installations of Erlang.
const ERL_PATHS: [&str; 5] = [
    "/usr/lib/erlang/bin/erl",
    "/usr/lib64/erlang/bin/erl",
    "/usr/local/lib/erlang/bin/erl",
    "/usr/local/bin/erl",
    "/usr/bin/erl",
];

/// An installation of RabbitMQ and Erlang.
#[derive(Debug, Clone)]
pub(crate) struct Installation {
    /// The directory that contains `plugins`, which also holds the server's own code.
    pub(crate) home: PathBuf,
    pub(crate) erl: PathBuf,
    /// A value that changes when the installed files are replaced in place.
    pub(crate) revision: String,
    /// A newer version that is installed alongside this one.
    pub(crate) newer: Option<String>,
}

impl Installation {
    /// Returns the configured installation, or else the installed version that matches the existing data.
    pub(crate) fn find(configured: Option<&Path>, layout: &Layout) -> Result<Self, MessagingError> {
        let (home, newer) = match configured {
            Some(home) => (home.to_owned(), None),
            None => {
                let root = INSTALL_ROOTS.into_iter().find(|root| Path::new(root).is_dir());
                select_version(Path::new(root.unwrap_or(INSTALL_ROOTS[0])), layout)?
            }
        };
        if !home.join("plugins").is_dir() {
            return Err(MessagingError::NotInstalled {
                component: "RabbitMQ's folder `plugins`",
                dir: home,
            });
        }
        // A newer RabbitMQ needs a newer Erlang, which may be bundled with it.
        let bundled = home.with_file_name("erlang").join("bin/erl");
        let erl = [bundled]
            .into_iter()
            .chain(ERL_PATHS.map(PathBuf::from))
            .find(|path| path.exists());
        let erl = erl.ok_or_else(|| MessagingError::NotInstalled {
            component: "Erlang's program `erl`",
            dir: PathBuf::from(ERL_PATHS[0]),
        })?;
        let revision = revision(&home, &erl);
        Ok(Self {
            home,
            erl,
            revision,
            newer,
        })
    }
}

/// Returns the modification times of a file from Erlang's package and a directory from RabbitMQ's. Paths are not
/// enough, because a package update of the same version keeps them.
fn revision(home: &Path, erl: &Path) -> String {
    let entries = std::fs::read_dir(home.join("plugins")).into_iter().flatten().flatten();
    let server = entries.map(|entry| entry.path()).find(|path| {
        path.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"rabbit-"))
    });
    let server = server.map_or_else(|| home.to_owned(), |dir| dir.join("ebin"));
    let mtime = |path: &Path| {
        let metadata = std::fs::metadata(path);
        // The error can be ignored, because an inaccessible installation also fails to start.
        metadata.map_or(0, |metadata| metadata.mtime())
    };
    format!("{} {}", mtime(erl), mtime(&server))
}

/// Returns the version that wrote the data, or the newest one if that version was uninstalled. Also returns a newer
/// version, if one is installed.
fn select_version(root: &Path, layout: &Layout) -> Result<(PathBuf, Option<String>), MessagingError> {
    let dirs = std::fs::read_dir(root).into_iter().flatten().flatten();
    let versions = dirs.filter_map(|entry| {
        let version = entry.file_name().to_str()?.strip_prefix("rabbitmq_server-")?.to_owned();
        let numbers: Vec<u32> = version.split('.').map_while(|part| part.parse().ok()).collect();
        Some((numbers, version, entry.path()))
    });
    let mut versions: Vec<_> = versions.collect();
    versions.sort();
    let newest = versions.last().ok_or_else(|| MessagingError::NotInstalled {
        component: "RabbitMQ",
        dir: root.to_owned(),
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
    fn newer_version_is_selected_after_the_current_one_is_uninstalled() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::new(root.path());
        assert!(select_version(root.path(), &layout).is_err());
        let homes = ["rabbitmq_server-3.9.27", "rabbitmq_server-3.10.8", "other-9"].map(|name| root.path().join(name));
        homes.iter().for_each(|home| std::fs::create_dir(home).unwrap());
        let [old, new, _] = homes;
        layout.switch_installation(&old).unwrap();
        assert_eq!(
            select_version(root.path(), &layout).unwrap(),
            (old.clone(), Some("3.10.8".into()))
        );
        std::fs::remove_dir(old).unwrap();
        assert_eq!(select_version(root.path(), &layout).unwrap(), (new, None));
    }
}
