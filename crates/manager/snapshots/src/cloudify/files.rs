//! Moves the files of each imported resource into the layout of a Conclave snapshot, and reports all other files.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_archive::{ArchiveError, ArchiveKind, Limits, single_dir};
use conclave_filesync::FilePath;
use conclave_plugins::{UploadJob, UploadedPlugin};
use conclave_store::DirectoryHead;

use super::importer::Key;
use super::model::ImportedPlugin;
use super::plugin_files::{SHARED_ROOT, UNASSIGNED};
use super::source::OPTIONS_FILE;
use super::{ImportReport, Result, damaged, file_name, invalid_object, is_directory, mark_as_used, sorted_entries};
use crate::archive::{self, FILES_DIR};
use crate::{SnapshotError, paths};

pub(super) const INVALID_NAME: &str = "its name cannot be the name of a directory";
/// The place of `/opt/mgmtworker/work/deployments`, which the operator adds to the archive.
pub(super) const WORK_ROOT: &str = "work/deployments";
const UPLOADS_ROOT: &str = "uploaded-blueprints";
/// The default of `operations.workdir_files`.
const QUOTA_ENTRIES: usize = 1_000_000;
/// The default of `operations.workdir_size`.
const QUOTA_BYTES: u64 = 5120 << 20;
/// The number of path components with which the report names files that belong to nothing.
const REPORTED_DEPTH: usize = 4;

pub(super) fn is_directory_name(name: &str) -> bool {
    !name.contains('/') && FilePath::new(name).is_ok()
}

/// Returns the archive in which the JSON format stores a resource's files.
pub(super) fn find_archive(unpacked: &Path, kind: &str, key: &Key) -> Option<PathBuf> {
    if ![kind, key.tenant.as_str(), key.id.as_str()]
        .into_iter()
        .all(is_directory_name)
    {
        return None;
    }
    let tenant_dir = unpacked.join("tenants").join(&key.tenant);
    for dir in [kind.to_owned(), format!("{kind}_archives")] {
        for extension in ["tar.gz", "zip", "b64zip"] {
            let path = tenant_dir.join(&dir).join(format!("{}.{extension}", key.id));
            if path.is_file() && !path.is_symlink() {
                return Some(path);
            }
        }
    }
    None
}

pub(super) fn create_dir(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).map_err(SnapshotError::system("create", dir))
}

fn move_path(from: &Path, to: &Path) -> Result<()> {
    to.parent().map_or(Ok(()), create_dir)?;
    std::fs::rename(from, to).map_err(SnapshotError::system("create", to))
}

#[derive(Default)]
struct DirectorySize {
    entries: usize,
    bytes: u64,
}

pub(crate) struct Files {
    /// The directory that receives the imported files.
    pub(crate) root: PathBuf,
    pub(super) unpacked: PathBuf,
    scratch_dir: PathBuf,
    /// Whether the tenant directories are missing, as in the first builds of Cloudify 4.0.
    is_flat: bool,
}

impl Files {
    pub(super) fn new(unpacked: &Path, work_dir: &Path) -> Result<Self> {
        let mut is_flat = false;
        if let Some(first) = sorted_entries(&unpacked.join(UPLOADS_ROOT))?.first() {
            let is_own_archive = |file: &PathBuf| file.is_file() && file_name(file).starts_with(file_name(first));
            is_flat = sorted_entries(first)?.iter().any(is_own_archive);
        }
        Ok(Self {
            root: work_dir.join(FILES_DIR),
            unpacked: unpacked.to_owned(),
            scratch_dir: work_dir.join("scratch"),
            is_flat,
        })
    }

    /// Returns a path that does not exist yet.
    fn scratch_path(&self) -> PathBuf {
        self.scratch_dir.join(uuid::Uuid::new_v4().to_string())
    }

    pub(super) fn source(&self, area: &str, key: &Key) -> PathBuf {
        let tenant = if self.is_flat { "" } else { key.tenant.as_str() };
        self.unpacked.join(area).join(tenant).join(&key.id)
    }

    pub(super) fn target(&self, area: &str, key: &Key) -> PathBuf {
        self.root.join(area).join(&key.tenant).join(&key.id)
    }

    fn damaged_archive(&self, archive: &Path, reason: impl std::fmt::Display) -> SnapshotError {
        damaged(
            archive.strip_prefix(&self.unpacked).unwrap_or(archive).display(),
            reason,
        )
    }

    fn unpack(&self, archive: &Path, into: &Path, limits: &Limits) -> Result<ArchiveKind> {
        conclave_archive::unpack(archive, into, limits).map_err(|error| match error {
            ArchiveError::System { .. } => error.into(),
            _ => self.damaged_archive(archive, error),
        })
    }

    /// Returns the directory with a plugin's files, and completes `plugin` from them.
    pub(super) fn open_plugin(&self, key: &Key, plugin: &mut ImportedPlugin) -> Result<Option<PathBuf>> {
        let Some(archive) = find_archive(&self.unpacked, "plugins", key) else {
            let dir = self.unpacked.join("plugins").join(&key.id);
            let entries = sorted_entries(&dir)?;
            let names = entries.iter().map(|file| file_name(file).to_owned());
            plugin.yaml_files = names.filter(|name| name.ends_with(".yaml")).collect();
            return Ok((!entries.is_empty()).then_some(dir));
        };
        let job = UploadJob {
            source: self.scratch_path(),
            work: self.scratch_path(),
        };
        move_path(&archive, &job.source)?;
        create_dir(&job.work)?;
        let mut uploads = job.read().map_err(|reason| self.damaged_archive(&archive, reason))?;
        let Some(upload) = uploads.pop() else {
            return Ok(None);
        };
        let dir = upload.dir.clone();
        copy_metadata(upload, plugin);
        Ok(Some(dir))
    }

    pub(super) fn import_plugin(&self, key: &Key, dir: &Path, report: &mut ImportReport) -> Result<()> {
        self.import_directory(dir, &self.root.join("plugins").join(&key.id), report)?;
        Ok(())
    }

    /// Returns whether the snapshot has the blueprint's files.
    pub(super) fn import_blueprint(&self, key: &Key, report: &mut ImportReport) -> Result<bool> {
        if !is_directory_name(&key.id) {
            return Err(invalid_object(key.describe("blueprint"), INVALID_NAME));
        }
        let mut content = self.source("blueprints", key);
        let mut upload = self.source(UPLOADS_ROOT, key);
        if let Some(archive) = find_archive(&self.unpacked, "blueprints", key) {
            let limits = Limits {
                entries: QUOTA_ENTRIES,
                bytes: QUOTA_BYTES,
                ..Limits::default()
            };
            let unpacked = self.scratch_path();
            let kind = self.unpack(&archive, &unpacked, &limits)?;
            content = single_dir(&unpacked).unwrap_or(unpacked);
            upload = self.scratch_path();
            move_path(&archive, &upload.join(format!("{}.{}", key.id, kind.extension())))?;
        }
        self.import_directory(&upload, &self.target(UPLOADS_ROOT, key), report)?;
        let size = self.import_directory(&content, &self.target("blueprints", key), report)?;
        Ok(size.entries > 0)
    }

    pub(super) fn import_deployment(&self, key: &Key, report: &mut ImportReport) -> Result<()> {
        if !is_directory_name(&key.id) {
            return Err(invalid_object(key.describe("deployment"), INVALID_NAME));
        }
        let resources = match find_archive(&self.unpacked, "deployments", key) {
            Some(archive) => self.unpack_base64_zip(&archive)?,
            None => self.source("deployments", key),
        };
        if !is_directory(&self.unpacked.join(WORK_ROOT)) && !is_directory(&self.unpacked.join(SHARED_ROOT)) {
            report.add_general_note(
                "Cloudify's snapshots lack the plugins' working directories, which may hold state such as \
                 Terraform's: add them to the archive (docs/operations/migrating.md#cutover)",
            );
        }
        for (area, dir) in [("deployments", resources), (WORK_ROOT, self.source(WORK_ROOT, key))] {
            let size = self.import_directory(&dir, &self.target(area, key), report)?;
            if size.entries > QUOTA_ENTRIES || size.bytes > QUOTA_BYTES {
                let reason = "A directory exceeds the default quota: raise `operations.workdir_size` or \
                              `operations.workdir_files` before you run workflows";
                report.add_problem(reason, key.describe("deployment"));
            }
        }
        Ok(())
    }

    fn unpack_base64_zip(&self, archive: &Path) -> Result<PathBuf> {
        let text = std::fs::read(archive).map_err(SnapshotError::system("read", archive))?;
        let decoded = STANDARD.decode(text.trim_ascii());
        let bytes = decoded.map_err(|reason| self.damaged_archive(archive, reason))?;
        std::fs::write(archive, bytes).map_err(SnapshotError::system("write", archive))?;
        let file = File::open(archive).map_err(SnapshotError::system("read", archive))?;
        let zip = zip::ZipArchive::new(file).map_err(|reason| self.damaged_archive(archive, reason))?;
        let (entries, bytes) = archive::declared_size(zip)?;
        let content = self.scratch_path();
        if entries > 0 {
            self.unpack(
                archive,
                &content,
                &Limits {
                    entries,
                    bytes,
                    ..Limits::default()
                },
            )?;
        }
        mark_as_used(archive)?;
        Ok(content)
    }

    /// Moves a directory if it exists, without the entries that the cluster cannot store.
    fn import_directory(&self, from: &Path, to: &Path, report: &mut ImportReport) -> Result<DirectorySize> {
        let mut size = DirectorySize::default();
        if !is_directory(from) {
            return Ok(size);
        }
        move_path(from, to)?;
        let mut pending = vec![(to.to_owned(), 0)];
        while let Some((dir, depth)) = pending.pop() {
            for path in sorted_entries(&dir)? {
                let stored = path.strip_prefix(&self.root).unwrap_or(&path);
                let metadata = path.symlink_metadata().map_err(SnapshotError::system("read", &path))?;
                let is_escaping = metadata.is_symlink() && link_height(&path)? > depth;
                if is_escaping || FilePath::new(stored.as_os_str().as_bytes()).is_err() {
                    let reason = "A file is left out because its name is reserved or too long, or because it is a \
                                  link that leaves its resource's directory";
                    report.add_problem(reason, stored.display().to_string());
                    move_path(&path, &self.scratch_path())?;
                    continue;
                }
                size.entries += 1;
                if metadata.is_dir() {
                    pending.push((path, depth + 1));
                } else {
                    size.bytes += metadata.len();
                    *report.imported.entry("files".to_owned()).or_default() += 1;
                }
            }
        }
        Ok(size)
    }

    /// Imports the files that belong to no row, and reports the rest.
    pub(super) fn finish(&self, report: &mut ImportReport) -> Result<()> {
        for area in paths::UNOWNED_ROOTS {
            self.import_directory(&self.unpacked.join(area), &self.root.join(area), report)?;
        }
        let mut pending = sorted_entries(&self.unpacked)?;
        while let Some(path) = pending.pop() {
            if is_directory(&path) {
                pending.extend(sorted_entries(&path)?);
            } else {
                report_unused_file(path.strip_prefix(&self.unpacked).unwrap_or(&path), report);
            }
        }
        Ok(())
    }

    /// Moves the working directories to their final paths, which contain the row IDs of the deployments.
    pub(crate) fn place_working_directories(&self, heads: &[DirectoryHead]) -> Result<()> {
        // The restore replaces the deployments' directories completely if this one exists.
        create_dir(&self.root.join(conclave_workdirs::AREA))?;
        for head in heads {
            let key = Key::new(&head.tenant, &head.id);
            let source = self.target(WORK_ROOT, &key);
            if is_directory(&source) {
                let numbered = self
                    .target(conclave_workdirs::AREA, &key)
                    .join(head.deployment.to_string());
                move_path(&source, &numbered.join("files"))?;
            }
        }
        Ok(())
    }
}

/// Returns how many levels a link leads up. An unpacked link is relative, and has `..` only at its start.
fn link_height(link: &Path) -> Result<usize> {
    let target = link.read_link().map_err(SnapshotError::system("read", link))?;
    Ok(target.components().filter(|part| *part == Component::ParentDir).count())
}

fn report_unused_file(path: &Path, report: &mut ImportReport) {
    *report.left_out.entry("files".to_owned()).or_default() += 1;
    let top = path.iter().next().and_then(|name| name.to_str()).unwrap_or_default();
    let shortened: PathBuf = path.iter().take(REPORTED_DEPTH).collect();
    match top {
        "ssl" | "agents.json" | "networks.json" | "admin_account.json" | "authenticators" => {
            report.add_note("Files that describe the old manager are left out", top.to_owned());
        }
        "stage" | "stage_data" | "composer" | "composer_data" | "influxdb_data" | "es_data" => {
            let reason = "The data of Cloudify's console, Composer, InfluxDB and Elasticsearch is left out";
            report.add_note(reason, top.to_owned());
        }
        _ if path.starts_with(SHARED_ROOT) => report.add_problem(UNASSIGNED, shortened.display().to_string()),
        // `zip` keeps the directories of a path that the operator passes to it.
        _ if top == "opt" || path.ends_with(OPTIONS_FILE) => {
            let reason = "Added files have no effect because they are in the wrong place: migration.json, \
                          rest-security.conf and the directory `work` belong at the top of the archive";
            report.add_problem(reason, shortened.display().to_string());
        }
        _ => {
            let reason = "Files are left out because they belong to no imported object";
            report.add_note(reason, shortened.display().to_string());
        }
    }
}

fn copy_metadata(upload: UploadedPlugin, plugin: &mut ImportedPlugin) {
    let package = upload.package;
    plugin.package_name = package.name;
    plugin.package_version = package.version;
    plugin.archive_name = package.archive_name;
    plugin.package_source = package.source;
    plugin.supported_platform = package.platform;
    plugin.supported_py_versions = package.python_versions;
    plugin.distribution = package.distribution;
    plugin.distribution_version = package.distribution_version;
    plugin.distribution_release = package.distribution_release;
    plugin.wheels = package.wheels;
    plugin.excluded_wheels = package.excluded_wheels;
    plugin.yaml_files = upload.yaml_files;
    plugin.labels = upload.labels;
    plugin.blueprint_labels = upload.blueprint_labels;
    plugin.resource_tags = upload.resource_tags;
}
