//! The kinds of source from which a wagon is built, and how a command-line argument names them. Does no I/O.

use std::path::{Path, PathBuf};

use conclave_types::mask_url_credentials;

use super::provided_packages::is_provided;

const ARCHIVE_EXTENSIONS: [&str; 8] = [".zip", ".whl", ".wgn", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz"];

/// The location of a plugin's code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PluginSource {
    /// A package on the index, as a pip requirement.
    Index(String),
    /// A directory or an archive on this machine.
    Local(PathBuf),
    ArchiveUrl(String),
    Git(GitSource),
}

/// A Git repository, written as for pip: `URL[@REVISION][#subdirectory=DIRECTORY]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GitSource {
    pub(super) url: String,
    pub(super) revision: Option<String>,
    pub(super) subdirectory: Option<String>,
}

impl PluginSource {
    /// Classifies an argument. `exists` says whether it is also the path of a file or directory.
    ///
    /// # Errors
    /// Fails for a missing path, an invalid name, or the name of a package that the base environment provides.
    pub fn parse(text: &str, exists: bool) -> Result<Self, String> {
        if exists {
            return Ok(Self::Local(text.into()));
        }
        let without_options = text.split(['?', '#']).next().unwrap_or(text);
        let is_archive = ARCHIVE_EXTENSIONS.iter().any(|end| without_options.ends_with(end));
        if text.contains("://") || is_scp_address(text) {
            return match is_archive && !text.starts_with("git+") {
                true => Ok(Self::ArchiveUrl(text.to_owned())),
                false => GitSource::parse(text).map(Self::Git),
            };
        }
        if is_archive || text.contains('/') || text.starts_with('.') {
            return Err(format!("{text}: no such file or directory"));
        }
        let is_in_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let (name, versions) = text.split_at(text.find(|c| !is_in_name(c)).unwrap_or(text.len()));
        let has_valid_versions = versions.is_empty() || versions.trim_start().starts_with(['=', '<', '>', '~', '!']);
        if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !has_valid_versions {
            return Err(format!(
                "{text:?} is not a directory, an archive, a URL, or a package such as my-plugin==1.0"
            ));
        }
        if is_provided(name) {
            return Err(format!("{name} is part of the base environment, and is not a plugin"));
        }
        Ok(Self::Index(text.to_owned()))
    }

    /// Describes the source for other users, without credentials or this machine's directories.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Index(requirement) => requirement.clone(),
            Self::Local(path) => path.file_name().map_or(".".into(), |name| name.display().to_string()),
            Self::ArchiveUrl(url) => mask_url_credentials(url),
            Self::Git(git) => match &git.revision {
                Some(revision) => format!("{}@{revision}", mask_url_credentials(&git.url)),
                None => mask_url_credentials(&git.url),
            },
        }
    }
}

/// Recognizes Git's short form for SSH, such as `git@example.org:team/plugin.git`.
fn is_scp_address(text: &str) -> bool {
    let host = text.split_once(':').map(|(host, _)| host);
    host.is_some_and(|host| host.contains('@') && !host.contains('/'))
}

impl GitSource {
    fn parse(text: &str) -> Result<Self, String> {
        let text = text.strip_prefix("git+").unwrap_or(text);
        let (location, fragment) = text.split_once('#').unwrap_or((text, ""));
        let subdirectory = fragment.split('&').find_map(|part| part.strip_prefix("subdirectory="));
        // An `@` before the path ends a user name.
        let path_start = match location.split_once("://") {
            Some((scheme, rest)) => scheme.len() + "://".len() + rest.find('/').unwrap_or(rest.len()),
            None => location.find(':').unwrap_or(0),
        };
        let (url, revision) = match location[path_start..].rfind('@') {
            Some(at) => (&location[..path_start + at], Some(&location[path_start + at + 1..])),
            None => (location, None),
        };
        if let Some(revision) = revision.filter(|revision| revision.is_empty() || revision.starts_with('-')) {
            return Err(format!("{revision:?} after the @ is not a tag, a branch or a commit"));
        }
        if let Some(directory) = subdirectory.filter(|directory| Path::new(directory).is_absolute()) {
            return Err(format!("the subdirectory {directory} must be a relative path"));
        }
        Ok(Self {
            url: url.to_owned(),
            revision: revision.map(str::to_owned),
            subdirectory: subdirectory.map(str::to_owned),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn git_url_is_split_after_its_user_name() {
        for (text, url, revision) in [
            ("https://example.org/a", "https://example.org/a", None),
            ("https://u:p@example.org/a", "https://u:p@example.org/a", None),
            ("git+ssh://git@host/a@fix/b", "ssh://git@host/a", Some("fix/b")),
            ("git@host:a.git@1.0#egg=a", "git@host:a.git", Some("1.0")),
        ] {
            let expected = GitSource {
                url: url.into(),
                revision: revision.map(Into::into),
                subdirectory: None,
            };
            assert_eq!(PluginSource::parse(text, false), Ok(PluginSource::Git(expected)));
        }
    }

    #[test]
    fn only_a_plugins_name_is_looked_up_in_the_index() {
        for text in ["my-plugin", "my_plugin >=1.0,<2", "fusion-common-extras"] {
            assert_eq!(PluginSource::parse(text, false), Ok(PluginSource::Index(text.into())));
        }
        for text in ["", "-e", "./gone", "gone.zip", "a@1.0", "Fusion_Common==1"] {
            assert!(PluginSource::parse(text, false).is_err(), "{text}");
        }
    }
}
