//! Reads an uploaded archive. It is a wagon, a zip of a wagon with its YAML files and icon, or a bundle of several
//! plugins.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use conclave_archive::{ArchiveError, Limits, single_dir, unpack};
use conclave_types::Package;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::dsl_1_3;

const WAGON_EXTENSION: &str = "wgn";
/// The bundle file that maps each wagon to its YAML file.
const BUNDLE_MANIFEST: &str = "METADATA";
/// The icon that web consoles display.
const ICON: &str = "icon.png";
/// The limit for a `package.json` or a bundle's manifest.
const MAX_METADATA_BYTES: u64 = 1 << 20;
/// The limit for all YAML files of one plugin.
const MAX_YAML_BYTES: u64 = 8 << 20;
const MAX_BUNDLED_PLUGINS: usize = 64;

/// A plugin as it was uploaded.
#[derive(Debug, Serialize, Deserialize)]
pub struct UploadedPlugin {
    /// Whether the plugin came in a bundle, even a bundle of one.
    pub is_bundled: bool,
    /// The metadata from the wagon.
    pub package: Package,
    /// The directory with all of the plugin's files: the wagon under its archive name, the YAML files and an optional
    /// icon.
    pub dir: PathBuf,
    /// The names of the YAML files.
    pub yaml_files: Vec<String>,
    /// The deployment labels that the YAML file defines, by key.
    pub labels: Option<Value>,
    /// The blueprint labels that the YAML file defines, by key.
    pub blueprint_labels: Option<Value>,
    /// The resource tags: arbitrary values by name.
    pub resource_tags: Option<Value>,
    /// Whether the YAML file runs the plugin on managers, and not only on agents' hosts.
    pub runs_on_managers: bool,
}

/// The reason why an upload is rejected.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum UploadError {
    /// The archive can't be unpacked.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The archive does not contain a valid plugin.
    #[error("{0}")]
    Invalid(String),
    /// A file system operation failed.
    #[error("reading the upload at {path}: {source}", path = path.display())]
    Io {
        path: PathBuf,
        #[serde(with = "conclave_runtime::isolation::io_error")]
        source: std::io::Error,
    },
}

fn invalid<T>(message: impl Into<String>) -> Result<T, UploadError> {
    Err(UploadError::Invalid(message.into()))
}

fn io_error(path: &Path) -> impl FnOnce(std::io::Error) -> UploadError {
    let path = path.to_owned();
    move |source| UploadError::Io { path, source }
}

/// Rejects files that are too large to be parsed in memory.
fn check_size(files: &[PathBuf], what: &str, limit: u64) -> Result<(), UploadError> {
    let mut total = 0;
    for file in files {
        total += file.metadata().map_err(io_error(file))?.len();
    }
    if total > limit {
        return invalid(format!("{what} must not exceed {} MiB", limit >> 20));
    }
    Ok(())
}

/// Reads an upload and extracts it into `work`, which must be an empty directory. This function blocks.
///
/// # Errors
/// Fails if the archive contains no plugin, or one that cannot be read.
pub(crate) fn read_upload(archive: &Path, work: &Path) -> Result<Vec<UploadedPlugin>, UploadError> {
    let unpacked = work.join("upload");
    unpack(archive, &unpacked, &Limits::default())?;
    if let Some(root) = wagon_root(&unpacked) {
        let package = read_wagon(&root)?;
        return Ok(vec![assemble(package, archive, &[], None, &work.join("plugin"))?]);
    }
    let root = single_dir(&unpacked).unwrap_or(unpacked);
    if root.join(BUNDLE_MANIFEST).is_file() {
        let plugins = read_bundle(&root, work)?.into_iter();
        return Ok(plugins
            .map(|plugin| UploadedPlugin {
                is_bundled: true,
                ..plugin
            })
            .collect());
    }
    Ok(vec![read_directory(&root, work)?])
}

/// Reads a directory with one wagon, its YAML files and its icon, and moves them below `work`. This function blocks.
///
/// # Errors
/// Fails if the directory contains no plugin, or one that cannot be read.
pub(crate) fn read_directory(root: &Path, work: &Path) -> Result<UploadedPlugin, UploadError> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(root).map_err(io_error(root))? {
        let path = entry.map_err(io_error(root))?.path();
        let extension = path
            .extension()
            .and_then(|extension| extension.to_str())
            .unwrap_or_default();
        files
            .entry(extension.to_ascii_lowercase())
            .or_insert_with(Vec::new)
            .push(path);
    }
    let wagons = files.remove(WAGON_EXTENSION).unwrap_or_default();
    let mut yamls = files.remove("yaml").unwrap_or_default();
    // Other files, such as a README or `.travis.yml`, are ignored.
    let is_for_plugin = |name: &OsStr| name.as_encoded_bytes().starts_with(b"plugin");
    let mut ymls = files.remove("yml").unwrap_or_default();
    ymls.retain(|path| yamls.is_empty() || path.file_name().is_some_and(is_for_plugin));
    yamls.extend(ymls);
    yamls.sort();
    let [wagon] = wagons.as_slice() else {
        return invalid(format!(
            "a plugin must be a wagon, or a zip of one .wgn file and its .yaml files; this archive has {} .wgn files",
            wagons.len()
        ));
    };
    let mut unused = files
        .values()
        .flatten()
        .filter(|path| path.is_file())
        .filter_map(|path| path.file_name());
    if yamls.is_empty()
        && let Some(name) = unused.find(|name| is_for_plugin(name))
    {
        return invalid(format!(
            "{}: a plugin's YAML file must end in .yaml or .yml",
            name.display()
        ));
    }
    let icon = Some(root.join(ICON)).filter(|icon| icon.is_file());
    read_plugin(wagon, &yamls, icon.as_deref(), work, 0)
}

fn read_bundle(root: &Path, work: &Path) -> Result<Vec<UploadedPlugin>, UploadError> {
    let list = root.join(BUNDLE_MANIFEST);
    check_size(std::slice::from_ref(&list), BUNDLE_MANIFEST, MAX_METADATA_BYTES)?;
    let text = std::fs::read(&list)
        .and_then(conclave_yaml::decode)
        .map_err(io_error(&list))?;
    let pairs: BTreeMap<String, String> = serde_json::from_str(&text)
        .map_err(|error| UploadError::Invalid(format!("{BUNDLE_MANIFEST} of the bundle: {error}")))?;
    if pairs.is_empty() {
        return invalid(format!("{BUNDLE_MANIFEST} of the bundle names no plugin"));
    }
    if pairs.len() > MAX_BUNDLED_PLUGINS {
        return invalid(format!("a bundle may have at most {MAX_BUNDLED_PLUGINS} plugins"));
    }
    // Unpacking has already rejected symlinks that escape the directory. These names must not escape it either.
    let inside = |name: &String| {
        let path = root.join(name);
        let real = path.canonicalize().ok().filter(|real| real.is_file());
        match (real, root.canonicalize()) {
            (Some(real), Ok(root)) if real.starts_with(&root) => Ok(real),
            _ => invalid(format!(
                "the bundle has no file {name:?}, which its {BUNDLE_MANIFEST} names"
            )),
        }
    };
    let read = |(number, (wagon, yaml)): (usize, (&String, &String))| {
        read_plugin(&inside(wagon)?, &[inside(yaml)?], None, work, number)
    };
    pairs.iter().enumerate().map(read).collect()
}

#[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
fn read_plugin(
    wagon: &Path,
    yamls: &[PathBuf],
    icon: Option<&Path>,
    work: &Path,
    number: usize,
) -> Result<UploadedPlugin, UploadError> {
    let unpacked = work.join(format!("wagon{number}"));
    unpack(wagon, &unpacked, &Limits::default())?;
    let Some(root) = wagon_root(&unpacked) else {
        let name = wagon.file_name().unwrap_or_default().to_string_lossy();
        return invalid(format!("{name} is not a wagon: it has no package.json"));
    };
    let package = read_wagon(&root)?;
    std::fs::remove_dir_all(&unpacked).map_err(io_error(&unpacked))?;
    assemble(package, wagon, yamls, icon, &work.join(format!("plugin{number}")))
}

/// Returns the directory of an unpacked wagon that contains its `package.json`.
pub(crate) fn wagon_root(unpacked: &Path) -> Option<PathBuf> {
    let root = single_dir(unpacked).unwrap_or_else(|| unpacked.to_owned());
    root.join("package.json").is_file().then_some(root)
}

/// The `package.json` of a wagon, as the `wagon` tool writes it.
#[derive(Deserialize)]
struct Metadata {
    package_name: String,
    package_version: String,
    archive_name: String,
    #[serde(default)]
    package_source: Option<String>,
    #[serde(default)]
    supported_platform: Option<String>,
    #[serde(default)]
    supported_python_versions: Option<Vec<String>>,
    #[serde(default)]
    build_server_os_properties: Option<Distribution>,
    wheels: Vec<String>,
    #[serde(default)]
    excluded_wheels: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
struct Distribution {
    #[serde(default)]
    distribution: Option<String>,
    #[serde(default)]
    distribution_version: Option<String>,
    #[serde(default)]
    distribution_release: Option<String>,
}

/// Returns whether a name is safe to use in paths and on pip's command line.
fn is_safe_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-+!".contains(c);
    name.len() <= 200 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_allowed)
}

fn read_wagon(root: &Path) -> Result<Package, UploadError> {
    let path = root.join("package.json");
    check_size(std::slice::from_ref(&path), "package.json", MAX_METADATA_BYTES)?;
    let text = std::fs::read_to_string(&path).map_err(io_error(&path))?;
    let metadata: Metadata = serde_json::from_str(&text)
        .map_err(|error| UploadError::Invalid(format!("package.json of the wagon: {error}")))?;
    for (field, name) in [
        ("package_name", &metadata.package_name),
        ("package_version", &metadata.package_version),
        ("archive_name", &metadata.archive_name),
    ] {
        if !is_safe_name(name) {
            return invalid(format!(
                "package.json of the wagon: {field} {name:?} may only contain letters, digits and ._-+!"
            ));
        }
    }
    if let Some(missing) = metadata
        .wheels
        .iter()
        .find(|wheel| !is_safe_name(wheel) || !root.join("wheels").join(wheel).is_file())
    {
        return invalid(format!(
            "the wagon lacks the wheel {missing:?}, which its package.json names"
        ));
    }
    let build_os = metadata.build_server_os_properties.unwrap_or_default();
    Ok(Package {
        name: metadata.package_name,
        version: metadata.package_version,
        archive_name: metadata.archive_name,
        source: metadata.package_source,
        platform: metadata.supported_platform,
        python_versions: metadata.supported_python_versions.unwrap_or_default(),
        distribution: build_os.distribution,
        distribution_version: build_os.distribution_version,
        distribution_release: build_os.distribution_release,
        wheels: metadata.wheels,
        excluded_wheels: metadata.excluded_wheels.unwrap_or_default(),
    })
}

/// Moves the files of a plugin into a new directory.
fn assemble(
    package: Package,
    wagon: &Path,
    yamls: &[PathBuf],
    icon: Option<&Path>,
    dir: &Path,
) -> Result<UploadedPlugin, UploadError> {
    check_size(yamls, "the YAML files of a plugin", MAX_YAML_BYTES)?;
    std::fs::create_dir(dir).map_err(io_error(dir))?;
    let mut yaml_files = Vec::new();
    let mut documents = Vec::new();
    for yaml in yamls {
        // Imports and Cloudify's clients look only for this extension.
        let name = format!("{}.yaml", yaml.file_stem().unwrap_or_default().display());
        if yaml_files.contains(&name) {
            return invalid(format!("two files of the plugin would be stored as {name}: remove one"));
        }
        let text = std::fs::read(yaml)
            .and_then(conclave_yaml::decode)
            .map_err(io_error(yaml))?;
        let content =
            conclave_yaml::to_json(&text).map_err(|error| UploadError::Invalid(format!("{name}: {error}")))?;
        std::fs::rename(yaml, dir.join(&name)).map_err(io_error(yaml))?;
        documents.push((name.clone(), content));
        yaml_files.push(name);
    }
    if let Some((name, _)) = documents
        .iter()
        .find(|(_, content)| lists_only_other_packages(content, &package.name))
    {
        return invalid(format!(
            "{name}: no plugin in it has the package_name {:?} of the wagon",
            package.name
        ));
    }
    if let Some(converted) = dsl_1_3::convert(&documents) {
        let path = dir.join(dsl_1_3::FILE_NAME);
        std::fs::write(&path, format!("{converted:#}\n")).map_err(io_error(&path))?;
        yaml_files.push(dsl_1_3::FILE_NAME.into());
    }
    std::fs::rename(wagon, dir.join(&package.archive_name)).map_err(io_error(wagon))?;
    if let Some(icon) = icon {
        std::fs::rename(icon, dir.join(ICON)).map_err(io_error(icon))?;
    }
    let main = documents
        .iter()
        .find(|(name, _)| name.contains("plugin."))
        .or(documents.first());
    let null = Value::Null;
    let main = main.map_or(&null, |(_, content)| content);
    Ok(UploadedPlugin {
        is_bundled: false,
        labels: labels(main, "labels")?,
        blueprint_labels: labels(main, "blueprint_labels")?,
        resource_tags: main.get("resource_tags").filter(|tags| !tags.is_null()).cloned(),
        runs_on_managers: runs_on_managers(main),
        package,
        dir: dir.to_owned(),
        yaml_files,
    })
}

fn runs_on_managers(yaml: &Value) -> bool {
    let mut plugins = yaml["plugins"].as_object().into_iter().flat_map(Map::values);
    plugins.any(|plugin| plugin["executor"] == "central_deployment_agent")
}

/// Returns whether a YAML file lists packages but not this one. Blueprints that import such a file would not find their
/// plugin.
fn lists_only_other_packages(yaml: &Value, package: &str) -> bool {
    let plugins = yaml.get("plugins").and_then(Value::as_object);
    let mut names = plugins
        .into_iter()
        .flat_map(Map::values)
        .filter_map(|plugin| plugin.get("package_name"))
        .peekable();
    names.peek().is_some() && names.all(|name| name != package)
}

/// Converts `{key: {values: [...]}}` to `{key: [...]}`.
fn labels(yaml: &Value, section: &str) -> Result<Option<Value>, UploadError> {
    let labels = match yaml.get(section) {
        None | Some(Value::Null) => return Ok(None),
        Some(labels) => labels,
    };
    let malformed = || UploadError::Invalid(format!("{section}: a mapping of keys to `values: [...]` is expected"));
    let entry = |(key, entry): (&String, &Value)| {
        let values = entry.get("values").filter(|values| values.is_array()).cloned();
        Ok((key.clone(), values.ok_or_else(malformed)?))
    };
    let flat: Map<String, Value> = labels
        .as_object()
        .ok_or_else(malformed)?
        .iter()
        .map(entry)
        .collect::<Result<_, UploadError>>()?;
    Ok(Some(Value::Object(flat)))
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Write};

    use serde_json::json;

    use super::*;

    pub(crate) fn zip(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut writer = zip::ZipWriter::new(Cursor::new(Vec::new()));
        for (name, content) in files {
            writer
                .start_file(*name, zip::write::SimpleFileOptions::default())
                .unwrap();
            writer.write_all(content).unwrap();
        }
        writer.finish().unwrap().into_inner()
    }

    fn wagon(name: &str, wheels: &[&str]) -> Vec<u8> {
        let metadata = json!({
            "package_name": name,
            "package_version": "1.0",
            "archive_name": "p-1.0.wgn",
            "supported_platform": "any",
            "supported_python_versions": ["py311"],
            "wheels": wheels,
            "build_server_os_properties": {"distribution": null},
        });
        zip(&[
            ("p/package.json", metadata.to_string().as_bytes()),
            ("p/wheels/a-1.0-py3-none-any.whl", b"x"),
        ])
    }

    fn read(upload: &[u8]) -> (tempfile::TempDir, Result<Vec<UploadedPlugin>, UploadError>) {
        let work = tempfile::tempdir().unwrap();
        let archive = work.path().join("archive");
        std::fs::write(&archive, upload).unwrap();
        let found = read_upload(&archive, work.path());
        (work, found)
    }

    const WHEELS: &[&str] = &["a-1.0-py3-none-any.whl"];

    #[test]
    fn reads_bare_wagon_and_zip_with_yaml_and_icon() {
        let (_work, alone) = read(&wagon("p", WHEELS));
        let alone = alone.unwrap().remove(0);
        assert_eq!((alone.package.name.as_str(), alone.yaml_files.len()), ("p", 0));
        assert!(alone.dir.join("p-1.0.wgn").is_file());

        let yaml = b"plugins: {x: {package_name: p}}\nlabels: {k: {values: [v]}}\nresource_tags: {t: 1}\n";
        let both = zip(&[
            ("any.wgn", &wagon("p", WHEELS)),
            ("plugin.yaml", yaml),
            ("plugin_1_4.yaml", b"plugins: {x: {package_name: p}}"),
            ("icon.png", b"png"),
            (".travis.yml", b"language: python"),
        ]);
        let (_work, both) = read(&both);
        let both = both.unwrap().remove(0);
        assert_eq!(both.yaml_files, ["plugin.yaml", "plugin_1_4.yaml"]);
        assert_eq!(
            (both.labels, both.resource_tags),
            (Some(json!({"k": ["v"]})), Some(json!({"t": 1})))
        );
        assert!(both.dir.join("icon.png").is_file() && both.dir.join("p-1.0.wgn").is_file());
    }

    #[test]
    fn only_the_managers_executor_runs_a_plugin_on_managers() {
        let with_executor = |executor| runs_on_managers(&json!({"plugins": {"x": {"executor": executor}}}));
        assert!(with_executor("central_deployment_agent"));
        assert!(!with_executor("host_agent"));
        assert!(!runs_on_managers(&Value::Null));
    }

    #[test]
    fn a_yaml_file_is_used_or_rejected_by_name() {
        let wagon = wagon("p", WHEELS);
        for name in ["plugin.yml", "plugin.YML", "plugin.Yaml"] {
            let (_work, plugins) = read(&zip(&[("a.wgn", &wagon), (name, b"plugins: {}")]));
            let plugin = plugins.unwrap().remove(0);
            assert_eq!(plugin.yaml_files, ["plugin.yaml"]);
            assert!(plugin.dir.join("plugin.yaml").is_file());
        }
        for name in ["plugin", "plugin.yaml.txt", "plugin.json"] {
            let (_work, plugins) = read(&zip(&[("a.wgn", &wagon), (name, b"plugins: {}")]));
            assert!(plugins.unwrap_err().to_string().contains(&format!("{name}: ")));
        }
        let twice = zip(&[("a.wgn", &wagon), ("plugin.yml", b"{}"), ("plugin.yaml", b"{}")]);
        assert!(read(&twice).1.unwrap_err().to_string().contains("two files"));
    }

    #[test]
    fn reads_bundle_with_several_plugins() {
        let list = json!({"one.wgn": "one.yaml", "two.wgn": "two.yaml"}).to_string();
        let bundle = zip(&[
            ("b/METADATA", list.as_bytes()),
            ("b/one.wgn", &wagon("one", WHEELS)),
            ("b/one.yaml", b"plugins: {}"),
            ("b/two.wgn", &wagon("two", WHEELS)),
            ("b/two.yaml", b"plugins: {}"),
        ]);
        let names =
            |found: Vec<UploadedPlugin>| found.into_iter().map(|plugin| plugin.package.name).collect::<Vec<_>>();
        assert_eq!(names(read(&bundle).1.unwrap()), ["one", "two"]);
        let outside = zip(&[("b/METADATA", br#"{"../../archive": "x"}"#)]);
        assert!(read(&outside).1.is_err());
    }

    #[test]
    fn invalid_upload_is_rejected_with_reason() {
        let rejection = |upload: &[u8]| read(upload).1.unwrap_err().to_string();
        assert!(rejection(b"hello").contains("not an archive"));
        assert!(rejection(&zip(&[("a.txt", b"x")])).contains("0 .wgn files"));
        assert!(rejection(&zip(&[("a.wgn", &zip(&[("x", b"")]))])).contains("a.wgn is not a wagon"));
        assert!(rejection(&wagon("p", &["b.whl"])).contains("b.whl"));
        assert!(rejection(&wagon("../p", WHEELS)).contains("package_name"));
        let with = |yaml: &[u8]| zip(&[("a.wgn", &wagon("p", WHEELS)), ("plugin.yaml", yaml)]);
        assert!(rejection(&with(b"plugins: {x: {package_name: q}}")).contains("package_name"));
        assert!(rejection(&with(b"a: [")).contains("plugin.yaml"));
        assert!(rejection(&with(b"labels: {k: v}")).contains("labels"));
    }
}
