//! A resolver backed by directories. It is the only part of this crate that reads files.

use std::collections::HashMap;
use std::path::{Component, Path, PathBuf};

use conclave_yaml::Node;

use crate::builtin_types;
use crate::resolver::{Import, PluginMetadata, Resolver, StoredPlugin};

/// Prefix of the location of a built-in file.
const BUILTIN_PREFIX: &str = "builtin:";

/// Resolves imports within the blueprint directory, the resource directories and the built-in types. It never reads
/// anything outside them.
///
/// Resource directories contain files that blueprints import by path. An optional `resolver.json` in such a directory
/// can set `rules` (URL prefixes and the paths below the directory that replace them), `plugins` (a directory with
/// `<package>/<version>/*.yaml`) and `blueprints` (a directory with `<id>/blueprint.yaml`).
#[derive(Debug, Default)]
pub struct DirectoryResolver {
    root: PathBuf,
    resources: Vec<Resources>,
    records: HashMap<String, PluginMetadata>,
    plugin_files: Vec<PluginFile>,
}

/// A plugin's YAML file outside the resource directories.
#[derive(Debug)]
struct PluginFile {
    package: String,
    version: String,
    /// The canonical path.
    path: PathBuf,
}

/// A resource directory.
#[derive(Debug, Default)]
struct Resources {
    dir: PathBuf,
    /// URL prefixes and the paths below the directory that replace them.
    rules: Vec<(String, String)>,
    plugins: Option<PathBuf>,
    blueprints: Option<PathBuf>,
}

impl Resources {
    fn new(dir: &Path) -> Self {
        let settings = std::fs::read(dir.join("resolver.json"))
            .and_then(conclave_yaml::decode)
            .unwrap_or_default();
        let settings: serde_json::Value = serde_json::from_str(&settings).unwrap_or_default();
        let pair = |rule: &serde_json::Value| {
            let (prefix, path) = rule.as_object()?.iter().next()?;
            Some((prefix.clone(), path.as_str()?.to_owned()))
        };
        let rules = settings["rules"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(pair)
            .collect();
        let subdir = |key: &str, default_name: &str| {
            let path = dir.join(settings[key].as_str().unwrap_or(default_name));
            path.is_dir().then_some(path)
        };
        Self {
            dir: dir.to_owned(),
            rules,
            plugins: subdir("plugins", "plugins"),
            blueprints: subdir("blueprints", "blueprints"),
        }
    }
}

impl DirectoryResolver {
    /// Creates a resolver for the blueprint in `root`.
    pub fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            ..Self::default()
        }
    }

    /// Adds a resource directory, which is searched after those added earlier.
    #[must_use]
    pub fn with_resources(mut self, dir: &Path) -> Self {
        self.resources.push(Resources::new(dir));
        self
    }

    /// Adds the YAML file of a plugin, which serves the imports of the package that it declares.
    ///
    /// # Errors
    /// The reason why the file cannot be read, or is not that of a plugin.
    pub fn with_plugin_file(mut self, file: &Path) -> Result<Self, String> {
        let path = file.canonicalize().map_err(|error| error.to_string())?;
        let text = std::fs::read(&path).and_then(conclave_yaml::decode);
        let text = text.map_err(|error| error.to_string())?;
        let root = conclave_yaml::parse(&text, &conclave_yaml::Limits::default()).map_err(|error| error.to_string())?;
        let known_files = self.plugin_files.len();
        for (_, plugin) in root.get("plugins").and_then(Node::as_map).unwrap_or_default() {
            if let Some(package) = plugin.get("package_name").and_then(Node::as_str) {
                self.plugin_files.push(PluginFile {
                    package: package.to_owned(),
                    version: plugin.get("package_version").map_or("0".into(), Node::key_string),
                    path: path.clone(),
                });
            }
        }
        if self.plugin_files.len() == known_files {
            return Err("it declares no plugin with a package_name".into());
        }
        Ok(self)
    }

    fn is_plugin_file(&self, canonical_path: &Path) -> bool {
        self.plugin_files.iter().any(|file| file.path == canonical_path)
    }

    /// Sets the stored metadata of a plugin.
    #[must_use]
    pub fn with_plugin_record(mut self, package: &str, record: PluginMetadata) -> Self {
        self.records.insert(package.to_owned(), record);
        self
    }

    /// Returns the canonical path of a file in one of the allowed directories. Returns `None` if `..` or a symlink
    /// leads outside all of them.
    fn confined_path(&self, path: &Path) -> Option<PathBuf> {
        let real = path.canonicalize().ok().filter(|path| path.is_file())?;
        if self.is_plugin_file(&real) {
            return Some(real);
        }
        let dirs = std::iter::once(&self.root).chain(self.resources.iter().map(|resources| &resources.dir));
        dirs.filter_map(|dir| dir.canonicalize().ok())
            .any(|dir| real.starts_with(dir))
            .then_some(real)
    }

    fn location_if_exists(&self, path: &Path) -> Option<String> {
        self.confined_path(path)?;
        path.to_str().map(str::to_owned)
    }

    fn resource(&self, path: &str) -> Option<String> {
        let built_in = || builtin_types::file_contents(path).map(|_| format!("{BUILTIN_PREFIX}{path}"));
        let mut dirs = self.resources.iter();
        dirs.find_map(|resources| self.location_if_exists(&normalize(&resources.dir.join(path))))
            .or_else(built_in)
    }

    fn url(&self, url: &str) -> Option<String> {
        let mut mapped = self.resources.iter().flat_map(|resources| {
            let rules = resources.rules.iter();
            rules.filter_map(|(prefix, path)| {
                let rest = url.strip_prefix(prefix.as_str())?;
                Some(resources.dir.join(format!("{path}{rest}")))
            })
        });
        if let Some(found) = mapped.find_map(|path| self.location_if_exists(&path)) {
            return Some(found);
        }
        if let Some(path) = url.strip_prefix("file:") {
            let path = path.strip_prefix("//").unwrap_or(path);
            return self.location_if_exists(Path::new(path));
        }
        let has_rules = self.resources.iter().any(|resources| !resources.rules.is_empty());
        let name = builtin_types::file_name_for_url(url).filter(|_| !has_rules)?;
        Some(format!("{BUILTIN_PREFIX}{name}"))
    }
}

/// Normalizes a path lexically by removing `.` and `..` components.
fn normalize(path: &Path) -> PathBuf {
    let mut result = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            // A `..` that leads out of a relative path is kept.
            Component::ParentDir if matches!(result.components().next_back(), Some(Component::Normal(_))) => {
                result.pop();
            }
            other => result.push(other),
        }
    }
    result
}

fn dirs_in(dir: &Path) -> Vec<PathBuf> {
    entries_in(dir).into_iter().filter(|path| path.is_dir()).collect()
}

fn entries_in(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten();
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Returns whether a name is a single normal path component.
fn is_single_component(name: &str) -> bool {
    let mut parts = Path::new(name).components();
    matches!(parts.next(), Some(Component::Normal(_))) && parts.next().is_none()
}

impl Resolver for DirectoryResolver {
    fn locate(&self, import: Import<'_>) -> Option<String> {
        match import {
            Import::Url(url) => self.url(url),
            Import::WorkingDirectory(_) => None,
            Import::Relative { from: "", path } => self.location_if_exists(&self.root.join(path)),
            Import::Relative { from, .. } if from.starts_with(BUILTIN_PREFIX) => None,
            Import::Relative { from, path } => {
                let dir = Path::new(from).parent()?;
                // The path is not normalized, so a file that is imported through two different paths counts as two
                // files.
                self.location_if_exists(&dir.join(path))
            }
            Import::Resource(path) => self.resource(path),
        }
    }

    fn read(&self, location: &str) -> Result<String, String> {
        if let Some(name) = location.strip_prefix(BUILTIN_PREFIX) {
            return builtin_types::file_contents(name)
                .map(str::to_owned)
                .ok_or_else(|| "there is no such types file".into());
        }
        let path = self
            .confined_path(Path::new(location))
            .ok_or_else(|| "there is no such file in the blueprint or the resources".to_owned())?;
        let max_bytes = conclave_yaml::Limits::default().bytes as u64;
        if path.metadata().is_ok_and(|metadata| metadata.len() > max_bytes) {
            return Err(format!("it is larger than {} MiB", max_bytes >> 20));
        }
        std::fs::read(path)
            .and_then(conclave_yaml::decode)
            .map_err(|error| error.to_string())
    }

    fn has_script(&self, main: &str, path: &str) -> bool {
        let dir = Path::new(main).parent().unwrap_or(Path::new(""));
        !path.is_empty() && !path.contains(['\n', '\0']) && self.confined_path(&dir.join(path)).is_some()
    }

    fn plugins(&self, package: &str) -> Vec<StoredPlugin> {
        if !is_single_component(package) {
            return Vec::new();
        }
        let record = self.records.get(package);
        let dirs = self
            .resources
            .iter()
            .filter_map(|resources| resources.plugins.as_ref())
            .flat_map(|plugins| dirs_in(&plugins.join(package)));
        let stored = |dir: PathBuf| {
            let is_yaml = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "yaml");
            StoredPlugin {
                version: dir
                    .file_name()
                    .map(|name| name.to_string_lossy().into_owned())
                    .unwrap_or_default(),
                distribution: None,
                files: entries_in(&dir)
                    .iter()
                    .filter(|path| is_yaml(path))
                    .filter_map(|path| path.to_str().map(str::to_owned))
                    .collect(),
                metadata: record.cloned(),
            }
        };
        let mut plugins: Vec<StoredPlugin> = dirs.map(stored).collect();
        for file in self.plugin_files.iter().filter(|file| file.package == package) {
            plugins.push(StoredPlugin {
                version: file.version.clone(),
                files: vec![file.path.to_string_lossy().into_owned()],
                ..StoredPlugin::default()
            });
        }
        plugins
    }

    fn blueprint(&self, id: &str) -> Option<String> {
        if !is_single_component(id) {
            return None;
        }
        self.resources
            .iter()
            .filter_map(|resources| resources.blueprints.as_ref())
            .find_map(|blueprints| self.location_if_exists(&blueprints.join(id).join("blueprint.yaml")))
    }

    fn is_own_file(&self, location: &str) -> bool {
        let (Ok(file), Ok(root)) = (Path::new(location).canonicalize(), self.root.canonicalize()) else {
            return false;
        };
        let resource_dirs = self
            .resources
            .iter()
            .filter_map(|resources| resources.dir.canonicalize().ok());
        let mut other_dirs = resource_dirs.filter(|dir| !root.starts_with(dir));
        file.starts_with(&root) && !self.is_plugin_file(&file) && !other_dirs.any(|dir| file.starts_with(dir))
    }

    fn display_name(&self, location: &str) -> String {
        if let Some(name) = location.strip_prefix(BUILTIN_PREFIX) {
            return name.to_owned();
        }
        let path = Path::new(location);
        path.strip_prefix(&self.root)
            .unwrap_or(path)
            .to_string_lossy()
            .into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_outside_the_allowed_directories_are_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("blueprint");
        std::fs::create_dir(&root).unwrap();
        std::fs::write(dir.path().join("secret.yaml"), "a: 1").unwrap();
        std::fs::write(root.join("blueprint.yaml"), "a: 1").unwrap();
        std::fs::write(root.join("latin.yaml"), [0xff]).unwrap();
        let resolver = DirectoryResolver::new(&root);
        let main = resolver
            .locate(Import::Relative {
                from: "",
                path: "blueprint.yaml",
            })
            .unwrap();
        assert_eq!(resolver.read(&main).unwrap(), "a: 1");
        assert_eq!(resolver.display_name(&main), "blueprint.yaml");
        let locate_relative = |path| resolver.locate(Import::Relative { from: &main, path });
        assert_eq!(locate_relative("../secret.yaml"), None);
        assert!(
            resolver
                .read(&dir.path().join("secret.yaml").to_string_lossy())
                .is_err()
        );
        assert!(resolver.read(&locate_relative("latin.yaml").unwrap()).is_err());
        assert!(!resolver.has_script(&main, "../secret.yaml"));
        assert_eq!(resolver.locate(Import::Url("file:/etc/passwd")), None);
        assert!(resolver.plugins("../..").is_empty());
    }
}
