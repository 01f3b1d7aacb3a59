//! The interface through which the parser reads imported files, plugins and blueprints
//! (docs/reference/language.md#imports).

use std::time::Duration;

use crate::Value;

/// A candidate location for an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Import<'a> {
    /// A URL with the scheme `http:`, `https:`, `ftp:` or `file:`.
    Url(&'a str),
    /// A path relative to the caller's working directory.
    WorkingDirectory(&'a str),
    /// A path relative to the importing file.
    Relative {
        /// The location of the importing file.
        from: &'a str,
        /// The path as written.
        path: &'a str,
    },
    /// A path in the manager's resources.
    Resource(&'a str),
}

/// An uploaded plugin that an import may refer to.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredPlugin {
    /// The package version.
    pub version: String,
    /// The distribution that the plugin was built for.
    pub distribution: Option<String>,
    /// Locations of the plugin's `*.yaml` files.
    pub files: Vec<String>,
    /// Stored metadata that overrides the values in the plugin's YAML file.
    pub metadata: Option<PluginMetadata>,
}

/// The metadata that the manager stores with a plugin.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PluginMetadata {
    /// Deployment label values by key.
    pub labels: Value,
    /// Blueprint label values by key.
    pub blueprint_labels: Value,
    /// Arbitrary values by name.
    pub resource_tags: Value,
}

/// The manager's configuration for the versions of a plugin.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PluginVersionRule {
    /// A version that replaces the one that the import requests.
    pub mapping: Option<String>,
    /// A version constraint that applies in addition to the import's.
    pub constraint: Option<String>,
}

/// Locates and reads the files and resources that a blueprint refers to.
///
/// Locations are opaque strings that the resolver chooses. The parser only compares them and passes them back. The same
/// content at two locations counts as two files.
pub trait Resolver {
    /// Returns the location of an import, or `None` if it does not exist.
    fn locate(&self, import: Import<'_>) -> Option<String>;

    /// Returns the location of a URL for the blueprint whose main file is at `main`.
    fn locate_url(&self, url: &str, _main: &str) -> Option<String> {
        self.locate(Import::Url(url))
    }

    /// Reads the file at a location.
    ///
    /// # Errors
    /// The reason why the file cannot be read.
    fn read(&self, location: &str) -> Result<String, String>;

    /// Notes that no uploaded plugin satisfies an import. `accepts` returns whether a version would.
    fn plugin_is_missing(&self, _package: &str, _accepts: &dyn Fn(&str) -> bool) {}

    /// Returns whether a script exists at `path`, relative to the main file at `main`.
    fn has_script(&self, main: &str, path: &str) -> bool;

    /// Returns the uploaded plugins of a package.
    fn plugins(&self, _package: &str) -> Vec<StoredPlugin> {
        Vec::new()
    }

    /// Returns the version rule that is configured for a package.
    fn plugin_rule(&self, _package: &str) -> PluginVersionRule {
        PluginVersionRule::default()
    }

    /// Returns the location of the main file of an uploaded blueprint.
    fn blueprint(&self, _id: &str) -> Option<String> {
        None
    }

    /// Returns whether a file belongs to the blueprint itself. Its author cannot correct the other files, such as those
    /// of plugins, URLs and other blueprints.
    fn is_own_file(&self, _location: &str) -> bool {
        true
    }

    /// Returns the name of a location for use in messages.
    fn display_name(&self, location: &str) -> String {
        location.to_owned()
    }

    /// Returns the parse timeout if it has expired. The parser polls this throughout; once it returns a value, the
    /// parser stops and rejects the blueprint.
    fn expired_timeout(&self) -> Option<Duration> {
        None
    }
}
