//! The version and format of a snapshot, and the options that the operator has added to it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;

use super::dump::DUMP_FILE;
use super::{Result, damaged, mark_as_used, read_json, take_json};
use crate::SnapshotError;
use crate::archive::METADATA_FILE;

/// The file with the operator's decisions. It is in the archive so that the check and the restore see the same ones.
pub(super) const OPTIONS_FILE: &str = "migration.json";
/// The supported major versions of Cloudify. The formats of later versions are unknown.
const SUPPORTED_VERSIONS: std::ops::RangeInclusive<u32> = 4..=7;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// The output of `pg_dump`.
    Dump,
    /// Files of API responses.
    Json,
}

impl Format {
    /// Describes the data that snapshots in this format lack.
    pub(super) fn omissions(self) -> &'static [&'static str] {
        match self {
            Self::Dump => &["A dump lacks the names of roles, and Cloudify's settings, including those for LDAP"],
            Self::Json => &[
                "The JSON format lacks data that a dump has: prefer `cfy snapshots create --legacy`",
                "The JSON format does not record which users are deactivated or locked: every user except the first \
                 administrator is deactivated, unless migration.json has `deactivated_users`",
                "The JSON format lacks the schemas of secrets, so every value becomes a string",
                "The JSON format lacks the sites of deployments: assign them with `cfy deployments set-site`",
                "The JSON format lacks the members of user groups that have no tenant",
                "The JSON format lacks agents' SSH key files, tenant and global resource files, and Cloudify's \
                 settings, including those for LDAP",
            ],
        }
    }
}

/// The contents of [`OPTIONS_FILE`].
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct MigrationOptions {
    /// The role for each of Cloudify's role IDs or names. Null grants nothing.
    pub(super) roles: BTreeMap<String, Option<String>>,
    /// The accounts that log in through LDAP, even if no user group is mapped to an LDAP group.
    pub(super) ldap_users: BTreeSet<String>,
    /// The accounts that keep their local password, although Cloudify uses LDAP.
    pub(super) local_users: BTreeSet<String>,
    /// For the JSON format, the list is complete. Without it, no user is known to be active.
    pub(super) deactivated_users: Option<BTreeSet<String>>,
    /// The paths below `work/plugins` that each `TENANT/DEPLOYMENT` receives.
    pub(super) plugin_files: BTreeMap<String, BTreeSet<String>>,
}

pub(super) struct Source {
    /// Cloudify's major and minor version.
    pub(super) version: (u32, u32),
    pub(super) format: Format,
    pub(super) options: MigrationOptions,
}

impl Source {
    pub(super) fn read(unpacked: &Path) -> Result<Self> {
        let Some(version) = read_version(unpacked)? else {
            return Err(SnapshotError::Archive(
                "this is not a snapshot of Cloudify; Conclave restores its own snapshots completely".into(),
            ));
        };
        mark_as_used(&unpacked.join(METADATA_FILE))?;
        let options = match take_json(&unpacked.join(OPTIONS_FILE))? {
            Value::Null => MigrationOptions::default(),
            value => serde_path_to_error::deserialize(value).map_err(|reason| damaged(OPTIONS_FILE, reason))?,
        };
        let is_dump = unpacked.join(DUMP_FILE).exists();
        let format = if is_dump { Format::Dump } else { Format::Json };
        Ok(Self {
            version,
            format,
            options,
        })
    }
}

/// Returns whether the unpacked snapshot was created by a Cloudify manager.
pub(crate) fn is_cloudify_snapshot(unpacked: &Path) -> Result<bool> {
    Ok(read_version(unpacked)?.is_some())
}

fn read_version(unpacked: &Path) -> Result<Option<(u32, u32)>> {
    let metadata = read_json(&unpacked.join(METADATA_FILE))?;
    let Some(version) = metadata["snapshot_version"].as_str() else {
        return Ok(None);
    };
    let mut numbers = version.split('.').map_while(|part| part.parse::<u32>().ok());
    match numbers.next() {
        Some(major) if SUPPORTED_VERSIONS.contains(&major) => Ok(Some((major, numbers.next().unwrap_or(0)))),
        _ => Err(SnapshotError::Archive(format!(
            "the snapshot is from Cloudify {version}; only versions 4.x to 7.x can be restored"
        ))),
    }
}
