//! The `backup` section.

use std::path::PathBuf;

use conclave_types::TargetRole;
use serde::{Deserialize, Serialize};

use crate::NodeConfig;

/// The backup target. It must be the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupSection {
    /// Where backups, WAL and files are stored: an absolute path that all nodes share, or `s3://bucket/prefix`.
    pub target: String,
    /// Settings for an S3 target.
    #[serde(default)]
    pub s3: S3Section,
    /// A WAL segment that contains changes is archived after this many seconds. This bounds the data lost if all
    /// nodes are lost.
    #[serde(default = "default_segment_seconds")]
    pub segment_seconds: u64,
    /// Absolute path of a file with a passphrase or a random key of at least 12 bytes, which encrypts the backups. A
    /// new target needs it, and a restore on a new machine needs the same file.
    #[serde(default)]
    pub passphrase_file: Option<PathBuf>,
    /// A cron expression in UTC, such as `0 3 * * *`, for automatic backups. By default, there are none.
    #[serde(default)]
    pub schedule: Option<String>,
    /// The number of newest backups that remain after each automatic one. Any time since the oldest can be restored.
    #[serde(default = "default_keep")]
    pub keep: usize,
    /// Also keeps the first backup of this many days, in UTC. Such a long-term backup restores only its own time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_daily: Option<usize>,
    /// Also keeps the first backup of this many weeks, which begin on Monday.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_weekly: Option<usize>,
    /// Also keeps the first backup of this many months.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_monthly: Option<usize>,
    /// A cron expression in UTC for automatic trial restores on the primary's node. By default, there are none.
    #[serde(default)]
    pub verify_schedule: Option<String>,
    /// A second target, which gets its own backups and archive. It shares the passphrase, schedules and retention.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second: Option<SecondTargetSection>,
}

/// The location of the second backup target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SecondTargetSection {
    /// An absolute path that all nodes share, or `s3://bucket/prefix`.
    pub target: String,
    /// Settings for a second target in S3.
    #[serde(default)]
    pub s3: S3Section,
}

/// An S3-compatible store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct S3Section {
    /// URL of an S3-compatible store, such as `https://host:port`. By default, Amazon S3 is used.
    pub endpoint: Option<String>,
    /// The region that requests are signed for.
    pub region: String,
    /// The access key ID.
    pub access_key_id: String,
    /// Absolute path of a file with the access key ID, instead of `access_key_id`, for keys that are rotated.
    pub access_key_id_file: Option<PathBuf>,
    /// Absolute path of a file with the secret access key. Only the manager should be able to read it.
    pub secret_access_key_file: PathBuf,
    /// Absolute path of a file with the session token of temporary credentials. The files are read for each request.
    pub session_token_file: Option<PathBuf>,
    /// Uses the role of the machine or container instead of an access key: a web identity or container credentials if
    /// the `AWS_` variables name them, and otherwise the instance metadata service.
    pub use_role: bool,
    /// URL of the instance metadata service for `use_role`. By default, Amazon EC2's is used.
    pub metadata_endpoint: Option<String>,
    /// CA certificates (PEM) for verifying the endpoint. By default, the system's are used.
    pub ca_file: Option<PathBuf>,
    /// Allows an endpoint without TLS, like an entry in `insecure_hosts`. That exposes the database's contents to the
    /// network.
    pub allow_http: bool,
    /// The value of the header `x-amz-server-side-encryption`, which some bucket policies require: `AES256`, `aws:kms`
    /// or `aws:kms:dsse`.
    pub server_side_encryption: Option<String>,
    /// The ID or ARN of the key for `aws:kms` and `aws:kms:dsse`. By default, the store chooses the key.
    pub kms_key_id: Option<String>,
}

impl Default for S3Section {
    fn default() -> Self {
        Self {
            endpoint: None,
            region: "us-east-1".into(),
            access_key_id: String::new(),
            access_key_id_file: None,
            secret_access_key_file: PathBuf::new(),
            session_token_file: None,
            use_role: false,
            metadata_endpoint: None,
            ca_file: None,
            allow_http: false,
            server_side_encryption: None,
            kms_key_id: None,
        }
    }
}

fn default_keep() -> usize {
    7
}

fn default_segment_seconds() -> u64 {
    60
}

impl BackupSection {
    /// Returns a section with the default values.
    pub fn new(target: impl Into<String>) -> Self {
        Self {
            target: target.into(),
            s3: S3Section::default(),
            segment_seconds: default_segment_seconds(),
            passphrase_file: None,
            schedule: None,
            keep: default_keep(),
            keep_daily: None,
            keep_weekly: None,
            keep_monthly: None,
            verify_schedule: None,
            second: None,
        }
    }

    /// Returns the settings of one target, as if that were the only one.
    fn of_target(&self, role: TargetRole) -> Option<Self> {
        let mut section = self.clone();
        let second = section.second.take();
        if role == TargetRole::Second {
            let second = second?;
            section.target = second.target;
            section.s3 = second.s3;
        }
        Some(section)
    }

    fn validate_second(&self) -> Result<(), String> {
        let Some(second) = self.of_target(TargetRole::Second) else {
            return Ok(());
        };
        let is_same_store = !self.target.starts_with("s3://") || second.s3.endpoint == self.s3.endpoint;
        if is_same_store && second.target.trim_end_matches('/') == self.target.trim_end_matches('/') {
            return Err("backup.second.target: must differ from backup.target".into());
        }
        let checked = second.validate();
        checked.map_err(|error| error.replacen("backup.", "backup.second.", 1))
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        let target = &self.target;
        if self.segment_seconds == 0 {
            return Err("backup.segment_seconds: must be at least 1".into());
        }
        if self.keep == 0 {
            return Err("backup.keep: must be at least 1".into());
        }
        check_absolute("backup.passphrase_file", self.passphrase_file.as_ref())?;
        self.validate_second()?;
        match target.strip_prefix("s3://") {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => {
                Err(format!("backup.target: {target:?} has no bucket name"))
            }
            Some(_) => self.s3.validate(),
            None if target.starts_with('/') => Ok(()),
            None => Err(format!(
                "backup.target: {target:?} is neither an absolute path nor s3://bucket/prefix"
            )),
        }
    }
}

impl NodeConfig {
    /// Returns the settings of one backup target, if that is configured.
    pub fn backup_target(&self, role: TargetRole) -> Option<BackupSection> {
        self.backup.as_ref()?.of_target(role)
    }
}

impl S3Section {
    fn validate_encryption(&self) -> Result<(), String> {
        match (self.server_side_encryption.as_deref(), &self.kms_key_id) {
            (Some("aws:kms" | "aws:kms:dsse"), _) | (None | Some("AES256"), None) => Ok(()),
            (None | Some("AES256"), Some(_)) => {
                Err("backup.s3.kms_key_id: needs server_side_encryption aws:kms or aws:kms:dsse".into())
            }
            (Some(_), _) => Err("backup.s3.server_side_encryption: must be AES256, aws:kms or aws:kms:dsse".into()),
        }
    }

    fn validate(&self) -> Result<(), String> {
        self.validate_encryption()?;
        let has_id = !self.access_key_id.is_empty();
        let has_id_file = self.access_key_id_file.is_some();
        let has_secret = !self.secret_access_key_file.as_os_str().is_empty();
        if self.use_role {
            if has_id || has_id_file || has_secret || self.session_token_file.is_some() {
                return Err("backup.s3.use_role: cannot be combined with an access key or a session token".into());
            }
            return Ok(());
        }
        if self.metadata_endpoint.is_some() {
            return Err("backup.s3.metadata_endpoint: needs use_role".into());
        }
        if has_id && has_id_file {
            return Err("backup.s3.access_key_id_file: cannot be combined with access_key_id".into());
        }
        if !has_id && !has_id_file {
            return Err("backup.s3.access_key_id: is required for an S3 target, unless use_role is set".into());
        }
        check_absolute("backup.s3.access_key_id_file", self.access_key_id_file.as_ref())?;
        check_absolute("backup.s3.secret_access_key_file", Some(&self.secret_access_key_file))?;
        check_absolute("backup.s3.session_token_file", self.session_token_file.as_ref())
    }
}

fn check_absolute(key: &str, file: Option<&PathBuf>) -> Result<(), String> {
    if file.is_some_and(|file| !file.is_absolute()) {
        return Err(format!("{key}: must be an absolute path"));
    }
    Ok(())
}
