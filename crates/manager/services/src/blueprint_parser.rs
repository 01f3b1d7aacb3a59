//! Parses blueprints on a manager, with the imports that are available to the caller.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use conclave_archive::{ArchiveKind, Limits, single_dir, unpack_dereferenced};
use conclave_blueprint::Plan;
use conclave_filesync::{FileSync, FileSyncError};
use conclave_model::stored::{self, PlanPlugins};
use conclave_model::{BlueprintId, TenantName};
use conclave_runtime::isolation::{self, JobFailed, Response};
use conclave_store::{PluginRow, TenantUser};
use serde_json::Value;
use unicode_normalization::UnicodeNormalization;
use uuid::Uuid;

use crate::isolated::in_parser_slot;
use crate::parse_job::{BlueprintSource, Findings, ImportQuery, ParseJob, invalid_blueprint};
use crate::plugin_catalog::MissingPlugins;
use crate::url_imports::MissingUrls;
use crate::{Error, Result, Services, Session};

pub(crate) const INVALID_PREFIX: &str = "Invalid blueprint - ";
const MAX_IMPORTED_BYTES: u64 = 64 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParsePurpose {
    /// A missing plugin is uploaded from the operator's catalog.
    Upload,
    /// The preview of a component's blueprint, which changes nothing.
    Preview,
}

pub(crate) struct ParsedBlueprint {
    pub(crate) plan: Value,
    /// The uploaded plugins that the plan names. The transaction that stores the plan must lock them.
    pub(crate) plugins: Vec<Uuid>,
}

impl ParsedBlueprint {
    fn new(plan: Value, importable: &[PluginRow]) -> Self {
        let declared = stored::read::<PlanPlugins>(&plan).into_all();
        let mut plugins = Vec::new();
        for PluginRow { id, package, .. } in importable {
            let mut versions = declared.iter().filter(|plugin| plugin.package_name == package.name);
            if versions.any(|plugin| plugin.package_version == package.version) {
                plugins.push(*id);
            }
        }
        Self { plan, plugins }
    }
}

impl Session {
    /// Returns the plan of the blueprint in `root`. The files that it imports by URL are added to that directory.
    pub(crate) async fn parse_directory(
        &self,
        root: &Path,
        main: &str,
        purpose: ParsePurpose,
    ) -> Result<ParsedBlueprint> {
        let (parsed, _) = Box::pin(self.validate_directory(root, main, purpose)).await?;
        parsed
    }

    /// Like [`Self::parse_directory`], with the warnings, which an invalid blueprint can have too. The inner error is
    /// the parser's.
    pub(crate) async fn validate_directory(
        &self,
        root: &Path,
        main: &str,
        purpose: ParsePurpose,
    ) -> Result<(Result<ParsedBlueprint>, Findings)> {
        let reader = self.reader()?;
        let mut plugins = MissingPlugins::default();
        let urls = MissingUrls::default();
        let is_upload = purpose == ParsePurpose::Upload;
        // An execution uploads a component's blueprint for a parent that is already stored, and must keep working.
        let is_strict = is_upload && self.principal.execution.is_none();
        loop {
            let main = main.to_owned();
            let source = BlueprintSource::Upload { main, is_strict };
            let (parsed, findings) = self
                .run_parser(&reader, root, source, plugins.clone(), urls.clone())
                .await?;
            let is_plugin_missing = !plugins.is_empty();
            let has_more_imports = parsed.is_err()
                && (self.download_imports(&urls, root).await?
                    || is_upload && Box::pin(self.consult_catalog(&mut plugins)).await?);
            if !has_more_imports {
                let parsed = parsed.map_err(|error| Error {
                    is_plugin_missing,
                    ..error
                });
                return Ok((parsed, findings));
            }
        }
    }
}

impl Services {
    /// Returns the plan of a blueprint. The caller must check visibility.
    pub async fn plan(&self, tenant: &TenantName, id: &BlueprintId) -> Result<Plan> {
        let text = self.store.blueprint_plan_text(tenant, id).await?;
        crate::blueprints::parse_plan(id, text).await
    }

    /// Parses a stored blueprint again with additional plugin version constraints, keyed by package name.
    pub(crate) async fn plan_with_versions(
        &self,
        reader: &TenantUser,
        id: &str,
        constraints: HashMap<String, String>,
    ) -> Result<ParsedBlueprint> {
        // The upload directory stays empty, because all of the blueprint's files are in the replicated tree.
        let empty_dir = self.create_work_dir()?;
        let source = BlueprintSource::Stored {
            id: id.to_owned(),
            constraints,
        };
        let parsing = self.run_parser(
            reader,
            empty_dir.path(),
            source,
            MissingPlugins::default(),
            MissingUrls::default(),
        );
        let (parsed, _) = parsing.await?;
        parsed
    }

    /// Parses a blueprint with the blueprints and plugins that `reader` may import. The inner error is the parser's.
    async fn run_parser(
        &self,
        reader: &TenantUser,
        root: &Path,
        source: BlueprintSource,
        missing_plugins: MissingPlugins,
        missing_urls: MissingUrls,
    ) -> Result<(Result<ParsedBlueprint>, Findings)> {
        let plugins = self.store.plugins_importable(reader).await?;
        let job = ParseJob {
            root: root.to_owned(),
            source,
            tenant: reader.tenant.clone(),
            blueprints: self.store.blueprints_importable(reader).await?,
            plugins: plugins.iter().cloned().map(Into::into).collect(),
        };
        let files = self.files.clone();
        let runtime = tokio::runtime::Handle::current();
        let read_failure = Arc::new(OnceLock::new());
        let first_failure = Arc::clone(&read_failure);
        let respond = move |query| match query {
            ImportQuery::HasFile(path) => Response::new(&files.content_hash_hex(&path).is_some()),
            ImportQuery::Read(path) => {
                let stored = conclave_runtime::block_on(&runtime, read_stored(&files, &path));
                let text = stored.map_err(Into::into).flatten().unwrap_or_else(|error| {
                    let message = first_failure.get_or_init(|| format!("failed to read {path}: {error}"));
                    Err(message.clone())
                });
                Response::new(&text)
            }
            ImportQuery::MissingUrl(url) => Response::new(&missing_urls.add(&url)),
            ImportQuery::DownloadHasFailed(url) => Response::new(&missing_urls.has_failed(&url)),
            ImportQuery::CatalogVersions(package) => Response::new(&missing_plugins.versions(&package)),
            ImportQuery::MissingPlugin { package, accepted } => {
                missing_plugins.add(&package, &accepted);
                Response::new(&())
            }
        };
        let parsed = in_parser_slot(&reader.tenant, move || isolation::run_with_queries(job, &respond)).await?;
        // The parser reports an unreadable import as an error of the blueprint, but a retry may succeed.
        if let Some(message) = read_failure.get() {
            return Err(Error::unavailable(message.clone()));
        }
        let outcome = parsed.map_err(|failure| match failure {
            JobFailed::Process(_) => Error::unavailable(format!("failed to parse the blueprint: {failure}")),
            _ => invalid_blueprint(format!("it cannot be parsed: {failure}"), None),
        })?;
        let parsed = outcome.plan.map(|plan| ParsedBlueprint::new(plan, &plugins));
        Ok((parsed, outcome.findings))
    }
}

/// Reads a stored file that a blueprint imports. A larger one is rejected before the manager holds it in memory.
/// The inner error is the blueprint's fault, and the outer one is the manager's.
async fn read_stored(files: &FileSync, path: &str) -> Result<Result<String, String>, FileSyncError> {
    let size = files
        .entry(path)
        .and_then(|listing| listing.entry.file().map(|file| file.size));
    if size.is_some_and(|size| size > MAX_IMPORTED_BYTES) {
        return Ok(Err(format!("it is larger than {} MiB", MAX_IMPORTED_BYTES >> 20)));
    }
    match files.read(path).await {
        Ok(content) => Ok(conclave_yaml::decode(content.into()).map_err(|error| error.to_string())),
        Err(error @ (FileSyncError::NotFound(_) | FileSyncError::Rejected(..) | FileSyncError::Path { .. })) => {
            Ok(Err(error.to_string()))
        }
        Err(error) => Err(error),
    }
}

/// Unpacks a blueprint's archive, and returns its kind and the blueprint's root. Links become copies, as they do when
/// `cfy` packs a directory, so no reader of a blueprint's files has to follow one.
pub(crate) async fn unpack_blueprint(
    tenant: &TenantName,
    archive: PathBuf,
    dir: PathBuf,
) -> Result<(ArchiveKind, PathBuf)> {
    let unpack_all = move || {
        let kind = unpack_dereferenced(&archive, &dir, &Limits::default())?;
        let root = single_dir(&dir).unwrap_or(dir);
        add_composed_names(&root, Path::new(""))?;
        Ok((kind, root))
    };
    in_parser_slot(tenant, unpack_all).await?
}

/// Makes the files below `root/dir` also available under their composed Unicode names. macOS stores `é` as `e` and a
/// combining accent, but finds the file by either spelling, and editors write the composed one.
fn add_composed_names(root: &Path, dir: &Path) -> std::io::Result<()> {
    let entries: Vec<_> = std::fs::read_dir(root.join(dir))?.collect::<Result<_, _>>()?;
    for entry in entries {
        let path = dir.join(entry.file_name());
        let kind = entry.file_type()?;
        let composed = root.join(
            path.to_str()
                .map_or_else(|| path.clone(), |path| path.nfc().collect::<String>().into()),
        );
        if kind.is_dir() {
            add_composed_names(root, &path)?;
        } else if kind.is_file() && !composed.exists() {
            composed.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            std::fs::hard_link(entry.path(), composed)?;
        }
    }
    Ok(())
}
