//! The directory layout of this node's RabbitMQ, and the files that the manager writes for it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use conclave_net::NodeIdentity;
use conclave_runtime::account::Account;
use conclave_runtime::durable::{self, Durability, FileOptions};

use crate::error::MessagingError;

/// The paths of one node's broker.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    /// The server's home directory, which its account owns.
    pub(crate) base: PathBuf,
    /// The file that identifies the server's process. It is outside the home directory, so that the server's account
    /// cannot choose which process the manager signals.
    pub(crate) process_file: PathBuf,
    data_dir: PathBuf,
}

impl Layout {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            base: data_dir.join("rabbitmq"),
            process_file: data_dir.join("rabbitmq.json"),
            data_dir: data_dir.join("rabbitmq/mnesia"),
        }
    }

    pub(crate) fn with_data_dir(&self, data_dir: PathBuf) -> Self {
        Self {
            data_dir,
            ..self.clone()
        }
    }

    /// Returns the server's data directory.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// Returns the directory of the RabbitMQ installation that wrote the data, if it is known.
    pub(crate) fn written_by(&self) -> Option<PathBuf> {
        let text = std::fs::read_to_string(self.written_by_file()).ok()?;
        // A power cut can have emptied or zeroed the file.
        (!text.trim_matches('\0').is_empty()).then(|| text.into())
    }

    fn written_by_file(&self) -> PathBuf {
        self.process_file.with_extension("version")
    }

    /// Returns the installation that wrote the existing data, if it is not the one in `home`.
    pub(crate) fn other_writer(&self, home: &Path) -> Option<PathBuf> {
        self.written_by()
            .filter(|previous| previous != home && self.data_dir().exists())
    }

    /// Records which RabbitMQ installation uses the data, and deletes the data if a different one wrote it. The broker
    /// is not used for durable storage, so it can start empty. Any version can therefore follow any other, and no
    /// feature flags have to be enabled first.
    #[expect(clippy::disallowed_methods, reason = "this is part of the step `BrokerReset`")]
    pub(crate) fn switch_installation(&self, home: &Path) -> Result<(), MessagingError> {
        let previous = self.written_by();
        if previous.as_deref() == Some(home) {
            return Ok(());
        }
        if self.other_writer(home).is_some() {
            tracing::warn!(
                programs = %home.display(),
                "the RabbitMQ version has changed; starting the broker with empty queues"
            );
            std::fs::remove_dir_all(self.data_dir()).map_err(MessagingError::file("remove", self.data_dir()))?;
        }
        let file = self.written_by_file();
        durable::write(&file, home.as_os_str().as_encoded_bytes(), 0o644).map_err(MessagingError::file("write", &file))
    }

    /// Returns the server's log directory.
    pub(crate) fn logs(&self) -> PathBuf {
        self.base.join("log")
    }

    /// Returns the plugin directory. It stays empty, so that the server does not spend time scanning about sixty
    /// disabled plugins.
    pub(crate) fn plugins(&self) -> PathBuf {
        self.base.join("plugins")
    }

    pub(crate) fn enabled_plugins(&self) -> PathBuf {
        self.base.join("enabled_plugins")
    }

    /// Returns the path of the configuration file without its extension, as `erl -config` expects.
    pub(crate) fn config_stem(&self) -> PathBuf {
        self.base.join("sys")
    }

    pub(crate) fn definitions(&self) -> PathBuf {
        self.base.join("definitions.json")
    }

    pub(crate) fn ca(&self) -> PathBuf {
        self.base.join("ca.pem")
    }

    /// Returns the file that holds both the certificate and the key, so that a renewal replaces them atomically.
    pub(crate) fn certificate(&self) -> PathBuf {
        self.base.join("certificate.pem")
    }

    /// Returns the file that captures the server's output from before it opens its log.
    pub(crate) fn output(&self) -> PathBuf {
        self.base.join("output.log")
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.logs().join("rabbitmq.log")
    }

    /// Creates the directories, and the files that do not depend on the server's listen addresses.
    pub(crate) fn prepare(&self, identity: &NodeIdentity, account: &Account) -> Result<(), MessagingError> {
        for dir in [&self.base, &self.data_dir(), &self.logs(), &self.plugins()] {
            std::fs::create_dir_all(dir).map_err(MessagingError::file("create", dir))?;
            std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))
                .map_err(MessagingError::file("protect", dir))?;
            account.chown(dir)?;
        }
        self.remove_core_dumps()
            .map_err(MessagingError::file("clean", &self.base))?;
        // Erlang does not start unless only the owner can read the cookie.
        let cookie = identity
            .cluster_key
            .derive(&format!("rabbitmq/cookie/{}", identity.node_id));
        write_if_changed(&self.base.join(".erlang.cookie"), &cookie, 0o400, account)?;
        write_if_changed(&self.enabled_plugins(), "[].\n", 0o600, account)?;
        self.write_certificate(identity, account)
    }

    /// RabbitMQ's database writes a dump at each start that its files make fail. The server's log has the error too.
    fn remove_core_dumps(&self) -> std::io::Result<()> {
        for entry in self.base.read_dir()? {
            let entry = entry?;
            if entry.file_name().as_encoded_bytes().starts_with(b"MnesiaCore.") && entry.file_type()?.is_file() {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Writes the node's certificate and key if they have changed. A running server reloads them for new connections
    /// within two minutes, and uses the old ones until then.
    pub(crate) fn write_certificate(&self, identity: &NodeIdentity, account: &Account) -> Result<(), MessagingError> {
        write_if_changed(&self.ca(), &identity.ca_bundle.pem(), 0o600, account)?;
        let chain_and_key = identity.chain_pem() + &identity.credentials.key_pem();
        write_if_changed(&self.certificate(), &chain_and_key, 0o600, account)
    }

    /// Returns an excerpt that explains why the server exited: its output if it failed to boot, and otherwise the
    /// errors at the end of its log. The excerpt is empty for a server that was killed.
    pub(crate) fn exit_log_excerpt(&self) -> String {
        let printed = read_tail(&self.output());
        let excerpt = if printed.contains("BOOT FAILED") {
            shorten(printed.lines())
        } else {
            let log = read_tail(&self.log_file());
            shorten(
                log.lines()
                    .filter(|line| line.contains("[error]") || line.contains("[critical]")),
            )
        };
        if excerpt.is_empty() {
            String::new()
        } else {
            format!(": {excerpt}")
        }
    }
}

/// How many bytes at the end of a log are searched.
const LOG_TAIL_BYTES: usize = 8192;
/// The maximum size of a log excerpt.
const MAX_EXCERPT_BYTES: usize = 600;

fn read_tail(path: &Path) -> String {
    let text = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&text[text.len().saturating_sub(LOG_TAIL_BYTES)..]).into_owned()
}

/// Joins the last lines that fit into `MAX_EXCERPT_BYTES`.
fn shorten<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let lines: Vec<&str> = lines.map(str::trim).filter(|line| !line.is_empty()).collect();
    let mut bytes = 0;
    let fits = |line: &&&str| {
        bytes += line.len();
        bytes <= MAX_EXCERPT_BYTES
    };
    let mut kept: Vec<&str> = lines.iter().rev().take_while(fits).copied().collect();
    kept.reverse();
    kept.join(" | ")
}

/// Atomically writes a file with this mode and owner, unless it already has this content.
pub(crate) fn write_if_changed(path: &Path, text: &str, mode: u32, account: &Account) -> Result<(), MessagingError> {
    if std::fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    let options = FileOptions {
        owner: account.ids(),
        ..FileOptions::new(mode, Durability::Synced)
    };
    durable::write_with(path, text.as_bytes(), options).map_err(MessagingError::file("write", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_kept_until_the_version_changes() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::new(root.path());
        std::fs::create_dir_all(layout.data_dir()).unwrap();
        for (home, is_kept) in [("3.10", true), ("3.10", true), ("4.1", false)] {
            layout.switch_installation(Path::new(home)).unwrap();
            assert_eq!(
                (layout.data_dir().exists(), layout.written_by()),
                (is_kept, Some(home.into()))
            );
        }
    }

    #[test]
    fn only_core_dumps_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::new(root.path());
        let dump = layout.base.join("MnesiaCore.rabbit@localhost_1799_139000_1");
        std::fs::create_dir_all(layout.data_dir()).unwrap();
        std::fs::write(&dump, "dump").unwrap();
        std::fs::write(layout.output(), "output").unwrap();
        layout.remove_core_dumps().unwrap();
        assert!(!dump.exists());
        assert!(layout.output().exists() && layout.data_dir().exists());
    }

    #[test]
    fn exit_log_excerpt_shows_the_cause() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::new(root.path());
        assert_eq!(layout.exit_log_excerpt(), "");
        std::fs::create_dir_all(layout.logs()).unwrap();
        std::fs::write(
            layout.log_file(),
            "12:00 [info] a\n12:01 [error] port in use\n12:02 [info] b\n",
        )
        .unwrap();
        assert_eq!(layout.exit_log_excerpt(), ": 12:01 [error] port in use");
        std::fs::write(layout.output(), "BOOT FAILED\n\n  no cookie  \n").unwrap();
        assert_eq!(layout.exit_log_excerpt(), ": BOOT FAILED | no cookie");
        let long = format!("{}\nlast", "x".repeat(5000));
        assert_eq!(shorten(long.lines()), "last");
    }
}
