//! What an uploaded archive holds: a wagon alone, one with its YAML files and icon in a zip, or a bundle of several.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use conclave_archive::{ArchiveError, Limits, single_folder, unpack};
use conclave_types::Package;
use serde::Deserialize;
use serde_json::{Map, Value};

const WAGON: &str = "wgn";
/// Names which wagon of a bundle goes with which YAML file.
const BUNDLE_LIST: &str = "METADATA";
/// What consoles show.
const ICON: &str = "icon.png";

/// A plugin as it was uploaded.
#[derive(Debug)]
pub struct UploadedPlugin {
    /// Whether it came in a bundle, even as its only one.
    pub is_bundled: bool,
    /// What its wagon says.
    pub package: Package,
    /// A folder with all its files: the wagon under its own name, YAML files, and an icon if there is one.
    pub folder: PathBuf,
    /// Names of its YAML files.
    pub yaml_files: Vec<String>,
    /// What its YAML file gives to deployments, by key.
    pub labels: Option<Value>,
    /// What it gives to blueprints, by key.
    pub blueprint_labels: Option<Value>,
    /// Any values by name.
    pub resource_tags: Option<Value>,
}

/// Why an upload is refused.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The archive can't be unpacked.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// It holds something else than a plugin.
    #[error("{0}")]
    Invalid(String),
    /// The system refused.
    #[error("reading the upload at {path}: {source}", path = path.display())]
    System {
        /// Where.
        path: PathBuf,
        /// Its answer.
        source: std::io::Error,
    },
}

fn invalid<T>(message: impl Into<String>) -> Result<T, UploadError> {
    Err(UploadError::Invalid(message.into()))
}

fn system(path: &Path) -> impl FnOnce(std::io::Error) -> UploadError {
    let path = path.to_owned();
    move |source| UploadError::System { path, source }
}

/// Reads an upload; `work` is an empty folder for what is in it. Blocking.
///
/// # Errors
/// When it holds no plugin, or one that can't be read.
pub fn read_upload(archive: &Path, work: &Path) -> Result<Vec<UploadedPlugin>, UploadError> {
    let unpacked = work.join("upload");
    unpack(archive, &unpacked, &Limits::default())?;
    if let Some(root) = wagon_root(&unpacked) {
        let package = read_wagon(&root)?;
        return Ok(vec![assemble(package, archive, &[], None, &work.join("plugin"))?]);
    }
    let root = single_folder(&unpacked).unwrap_or(unpacked);
    if root.join(BUNDLE_LIST).is_file() {
        let plugins = read_bundle(&root, work)?.into_iter();
        return Ok(plugins
            .map(|plugin| UploadedPlugin {
                is_bundled: true,
                ..plugin
            })
            .collect());
    }
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(&root).map_err(system(&root))? {
        let path = entry.map_err(system(&root))?.path();
        let ending = path.extension().and_then(|ending| ending.to_str()).unwrap_or_default();
        files.entry(ending.to_owned()).or_insert_with(Vec::new).push(path);
    }
    let (wagons, mut yamls) = (
        files.remove(WAGON).unwrap_or_default(),
        files.remove("yaml").unwrap_or_default(),
    );
    yamls.sort();
    let [wagon] = wagons.as_slice() else {
        return invalid(format!(
            "a plugin must be a wagon, or a zip of one .wgn file and its .yaml files; this archive has {} .wgn files",
            wagons.len()
        ));
    };
    let icon = Some(root.join(ICON)).filter(|icon| icon.is_file());
    Ok(vec![read_plugin(wagon, &yamls, icon.as_deref(), work, 0)?])
}

fn read_bundle(root: &Path, work: &Path) -> Result<Vec<UploadedPlugin>, UploadError> {
    let list = root.join(BUNDLE_LIST);
    let text = std::fs::read(&list)
        .and_then(conclave_yaml::decode)
        .map_err(system(&list))?;
    let pairs: BTreeMap<String, String> = serde_json::from_str(&text)
        .map_err(|error| UploadError::Invalid(format!("{BUNDLE_LIST} of the bundle: {error}")))?;
    if pairs.is_empty() {
        return invalid(format!("{BUNDLE_LIST} of the bundle names no plugin"));
    }
    // Unpacking has refused links that lead out, and these names must not either.
    let inside = |name: &String| {
        let path = root.join(name);
        let real = path.canonicalize().ok().filter(|real| real.is_file());
        match (real, root.canonicalize()) {
            (Some(real), Ok(root)) if real.starts_with(&root) => Ok(real),
            _ => invalid(format!(
                "the bundle has no file {name:?}, which its {BUNDLE_LIST} names"
            )),
        }
    };
    let read = |(number, (wagon, yaml)): (usize, (&String, &String))| {
        read_plugin(&inside(wagon)?, &[inside(yaml)?], None, work, number)
    };
    pairs.iter().enumerate().map(read).collect()
}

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
    std::fs::remove_dir_all(&unpacked).map_err(system(&unpacked))?;
    assemble(package, wagon, yamls, icon, &work.join(format!("plugin{number}")))
}

/// The folder of an unpacked wagon that has its `package.json`.
pub(crate) fn wagon_root(unpacked: &Path) -> Option<PathBuf> {
    let root = single_folder(unpacked).unwrap_or_else(|| unpacked.to_owned());
    root.join("package.json").is_file().then_some(root)
}

/// `package.json` of a wagon, as the tool `wagon` writes it.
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

/// Names become parts of paths and of pip's command line.
fn is_plain(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || "._-+!".contains(c);
    name.len() <= 200 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(fits)
}

fn read_wagon(root: &Path) -> Result<Package, UploadError> {
    let path = root.join("package.json");
    let text = std::fs::read_to_string(&path).map_err(system(&path))?;
    let metadata: Metadata = serde_json::from_str(&text)
        .map_err(|error| UploadError::Invalid(format!("package.json of the wagon: {error}")))?;
    for (field, name) in [
        ("package_name", &metadata.package_name),
        ("package_version", &metadata.package_version),
        ("archive_name", &metadata.archive_name),
    ] {
        if !is_plain(name) {
            return invalid(format!(
                "package.json of the wagon: {field} {name:?} may only contain letters, digits and ._-+!"
            ));
        }
    }
    if let Some(missing) = metadata
        .wheels
        .iter()
        .find(|wheel| !is_plain(wheel) || !root.join("wheels").join(wheel).is_file())
    {
        return invalid(format!(
            "the wagon lacks the wheel {missing:?}, which its package.json names"
        ));
    }
    let made_on = metadata.build_server_os_properties.unwrap_or_default();
    Ok(Package {
        name: metadata.package_name,
        version: metadata.package_version,
        archive_name: metadata.archive_name,
        source: metadata.package_source,
        platform: metadata.supported_platform,
        python_versions: metadata.supported_python_versions.unwrap_or_default(),
        distribution: made_on.distribution,
        distribution_version: made_on.distribution_version,
        distribution_release: made_on.distribution_release,
        wheels: metadata.wheels,
        excluded_wheels: metadata.excluded_wheels.unwrap_or_default(),
    })
}

/// Puts the files of a plugin into a folder of their own.
fn assemble(
    package: Package,
    wagon: &Path,
    yamls: &[PathBuf],
    icon: Option<&Path>,
    folder: &Path,
) -> Result<UploadedPlugin, UploadError> {
    std::fs::create_dir(folder).map_err(system(folder))?;
    let mut yaml_files = Vec::new();
    let mut texts = Vec::new();
    for yaml in yamls {
        let name = yaml.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = std::fs::read(yaml)
            .and_then(conclave_yaml::decode)
            .map_err(system(yaml))?;
        let content =
            conclave_yaml::to_json(&text).map_err(|error| UploadError::Invalid(format!("{name}: {error}")))?;
        std::fs::rename(yaml, folder.join(&name)).map_err(system(yaml))?;
        texts.push((name.clone(), content));
        yaml_files.push(name);
    }
    if let Some((name, _)) = texts.iter().find(|(_, content)| names_another(content, &package.name)) {
        return invalid(format!(
            "{name}: no plugin in it has the package_name {:?} of the wagon",
            package.name
        ));
    }
    std::fs::rename(wagon, folder.join(&package.archive_name)).map_err(system(wagon))?;
    if let Some(icon) = icon {
        std::fs::rename(icon, folder.join(ICON)).map_err(system(icon))?;
    }
    let main = texts
        .iter()
        .find(|(name, _)| name.contains("plugin."))
        .or(texts.first());
    let nothing = Value::Null;
    let main = main.map_or(&nothing, |(_, content)| content);
    Ok(UploadedPlugin {
        is_bundled: false,
        labels: labels(main, "labels")?,
        blueprint_labels: labels(main, "blueprint_labels")?,
        resource_tags: main.get("resource_tags").filter(|tags| !tags.is_null()).cloned(),
        package,
        folder: folder.to_owned(),
        yaml_files,
    })
}

/// Whether a YAML file names packages, and this one is not among them: blueprints that import it would not find their plugin.
fn names_another(yaml: &Value, package: &str) -> bool {
    let plugins = yaml.get("plugins").and_then(Value::as_object);
    let mut names = plugins
        .into_iter()
        .flat_map(Map::values)
        .filter_map(|plugin| plugin.get("package_name"))
        .peekable();
    names.peek().is_some() && names.all(|name| name != package)
}

/// `{key: {values: [...]}}` as `{key: [...]}`.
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
            "package_name": name, "package_version": "1.0", "archive_name": "p-1.0.wgn", "supported_platform": "any",
            "supported_python_versions": ["py311"], "wheels": wheels, "build_server_os_properties": {"distribution": null},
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
    fn a_wagon_comes_alone_or_with_company() {
        let (_work, alone) = read(&wagon("p", WHEELS));
        let alone = alone.unwrap().remove(0);
        assert_eq!((alone.package.name.as_str(), alone.yaml_files.len()), ("p", 0));
        assert!(alone.folder.join("p-1.0.wgn").is_file());

        let yaml = b"plugins: {x: {package_name: p}}\nlabels: {k: {values: [v]}}\nresource_tags: {t: 1}\n";
        let both = zip(&[
            ("any.wgn", &wagon("p", WHEELS)),
            ("plugin.yaml", yaml),
            ("plugin_1_4.yaml", b"plugins: {x: {package_name: p}}"),
            ("icon.png", b"png"),
        ]);
        let (_work, both) = read(&both);
        let both = both.unwrap().remove(0);
        assert_eq!(both.yaml_files, ["plugin.yaml", "plugin_1_4.yaml"]);
        assert_eq!(
            (both.labels, both.resource_tags),
            (Some(json!({"k": ["v"]})), Some(json!({"t": 1})))
        );
        assert!(both.folder.join("icon.png").is_file() && both.folder.join("p-1.0.wgn").is_file());
    }

    #[test]
    fn a_bundle_has_several() {
        let list = json!({"one.wgn": "one.yaml", "two.wgn": "two.yaml"}).to_string();
        let bundle = zip(&[
            ("b/METADATA", list.as_bytes()),
            ("b/one.wgn", &wagon("one", WHEELS)),
            ("b/one.yaml", b"plugins: {}"),
            ("b/two.wgn", &wagon("two", WHEELS)),
            ("b/two.yaml", b"plugins: {}"),
        ]);
        let names = |found: Vec<UploadedPlugin>| found.into_iter().map(|one| one.package.name).collect::<Vec<_>>();
        assert_eq!(names(read(&bundle).1.unwrap()), ["one", "two"]);
        let outside = zip(&[("b/METADATA", br#"{"../../archive": "x"}"#)]);
        assert!(read(&outside).1.is_err());
    }

    #[test]
    fn what_is_no_plugin_is_refused_with_the_reason() {
        let refusal = |upload: &[u8]| read(upload).1.unwrap_err().to_string();
        assert!(refusal(b"hello").contains("not an archive"));
        assert!(refusal(&zip(&[("a.txt", b"x")])).contains("0 .wgn files"));
        assert!(refusal(&zip(&[("a.wgn", &zip(&[("x", b"")]))])).contains("a.wgn is not a wagon"));
        assert!(refusal(&wagon("p", &["b.whl"])).contains("b.whl"));
        assert!(refusal(&wagon("../p", WHEELS)).contains("package_name"));
        let with = |yaml: &[u8]| zip(&[("a.wgn", &wagon("p", WHEELS)), ("plugin.yaml", yaml)]);
        assert!(refusal(&with(b"plugins: {x: {package_name: q}}")).contains("package_name"));
        assert!(refusal(&with(b"a: [")).contains("plugin.yaml"));
        assert!(refusal(&with(b"labels: {k: v}")).contains("labels"));
    }
}
