//! Metadata of uploaded plugins, shared by the manager and the agents.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The contents of a wagon's `package.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Package {
    /// The Python package name.
    pub name: String,
    /// The Python package version.
    pub version: String,
    /// The wagon's file name.
    pub archive_name: String,
    /// The source that the wagon was built from.
    pub source: Option<String>,
    /// `any`, or the platform that the wheels require.
    pub platform: Option<String>,
    /// Supported Python versions, such as `py311`.
    pub python_versions: Vec<String>,
    /// The Linux distribution that the wagon requires, if any.
    pub distribution: Option<String>,
    /// The version of that distribution.
    pub distribution_version: Option<String>,
    /// The release name of that distribution.
    pub distribution_release: Option<String>,
    /// File names of the bundled wheels.
    pub wheels: Vec<String>,
    /// Required wheels that are not bundled.
    pub excluded_wheels: Vec<String>,
}

/// The fields of an uploaded plugin that are needed to install it. Managers send this to agents as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Wagon {
    /// The plugin's ID.
    pub id: Uuid,
    /// The tenant that uploaded the plugin.
    pub tenant: String,
    /// `private`, `tenant` or `global`.
    pub visibility: String,
    /// The wagon's metadata.
    pub package: Package,
}
