//! Loads the blueprint that a component's child will have after an update of its parent.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_executor::ChangedFiles;
use conclave_executor::component::{BlueprintChoice, BlueprintVersion, ComponentRecord, SOURCE_LABEL};
use conclave_model::{Blueprint, BlueprintId, ErrorCode, TenantName};
use conclave_net::{DownloadLimits, download};
use conclave_runtime::{TempWorkDir, compute};
use conclave_store::DeploymentRows;
use futures::TryStreamExt;
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::sync::OnceCell;

use crate::blueprint_parser::{ParsePurpose, unpack_blueprint};
use crate::{Error, Result, Session};

const DOWNLOAD_LIMITS: DownloadLimits = DownloadLimits {
    max_bytes: 2 << 30,
    timeout: Duration::from_secs(120),
};

/// A component's `resource_config.blueprint`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct BlueprintConfig {
    pub(crate) id: Option<String>,
    external_resource: Option<bool>,
    blueprint_archive: Option<String>,
    main_file_name: Option<String>,
}

/// The files of a blueprint. Those of a stored one are unpacked when they are first needed.
pub(crate) struct BlueprintFiles {
    /// The ID, if the blueprint is stored.
    pub(crate) id: Option<String>,
    unpacked: OnceCell<Option<Directory>>,
}

#[derive(Clone)]
struct Directory {
    root: PathBuf,
    /// The temporary directory that contains `root`.
    work_dir: Arc<TempWorkDir>,
}

impl BlueprintFiles {
    pub(crate) fn stored(id: &str) -> Self {
        Self {
            id: Some(id.to_owned()),
            unpacked: OnceCell::new(),
        }
    }
}

/// The blueprint of a component's child.
pub(crate) struct ChildBlueprint {
    pub(crate) plan: Value,
    pub(crate) files: BlueprintFiles,
}

/// The `blueprint_archive` of a component.
enum Source {
    Url(String),
    /// A file or a directory of the parent's blueprint.
    Path(Directory),
}

impl Session {
    /// Returns the blueprint that `config` selects under the ID `declared_id`, or `None` if the parent's files are not
    /// available. With `may_be_deleted`, the source is used even if its blueprint is stored now.
    pub(crate) async fn child_blueprint(
        &self,
        config: &BlueprintConfig,
        declared_id: &str,
        record: &ComponentRecord,
        may_be_deleted: bool,
        parent: &BlueprintFiles,
    ) -> Result<Option<ChildBlueprint>> {
        let archive = config.blueprint_archive.as_deref().unwrap_or_default();
        if archive.is_empty() || config.external_resource == Some(true) {
            return self.stored_child_blueprint(declared_id).await.map(Some);
        }
        let source = if archive.contains("://") {
            Some(Source::Url(archive.to_owned()))
        } else {
            let Some(directory) = self.unpacked(parent).await? else {
                return Ok(None);
            };
            directory.entry(archive).map(Source::Path)
        };
        let main = config.main_file_name.as_deref().filter(|name| !name.is_empty());
        let main = main.unwrap_or("blueprint.yaml");
        let digest = match &source {
            Some(source) => Some(source.digest(main).await?),
            None => None,
        };
        let may_use_stored = source.is_none() || !may_be_deleted;
        if let Some(choice) = BlueprintChoice::new(record, declared_id, digest.as_deref()).filter(|_| may_use_stored) {
            let version = match choice.preferred {
                Some(preferred) if self.has_same_source(&preferred).await? => preferred,
                _ => choice.version,
            };
            match self.stored_child_blueprint(&version.id).await {
                Err(error) if [ErrorCode::NotFound, ErrorCode::InvalidBlueprint].contains(&error.code) => {}
                stored => return stored.map(Some),
            }
        }
        match source {
            Some(source) => self.parse_source(source, main).await.map(Some),
            None => Err(Error::bad_request(format!(
                "blueprint_archive: the blueprint has no file or directory {archive}"
            ))),
        }
    }

    /// Returns whether the blueprint with a version's ID exists, and was uploaded from a source with its digest.
    async fn has_same_source(&self, version: &BlueprintVersion) -> Result<bool> {
        let stored = match self.read::<Blueprint>(version.id.as_str()).await {
            Err(error) if error.code == ErrorCode::NotFound => return Ok(false),
            found => found?,
        };
        let source = stored.labels.iter().find(|label| label.key == SOURCE_LABEL);
        Ok(source.is_some_and(|label| Some(&label.value) == version.digest.as_ref()))
    }

    /// Compares the files of a child's current blueprint with those of its new one, which may not be stored yet.
    pub(crate) async fn changed_child_files(
        &self,
        child: &DeploymentRows,
        new: &BlueprintFiles,
    ) -> Result<ChangedFiles> {
        if let Some(id) = &new.id {
            let id = BlueprintId::from(id.as_str());
            return Ok(self.executor.changed_files(child, self.tenant()?, &id).await?);
        }
        let old = BlueprintFiles::stored(&child.deployment.blueprint_id);
        let (Some(old), Some(new)) = (self.unpacked(&old).await?, self.unpacked(new).await?) else {
            return Ok(ChangedFiles::default());
        };
        let [old, new] = [old.root.clone(), new.root.clone()];
        let compare = move || std::io::Result::Ok(ChangedFiles::between(&file_digests(&old)?, &file_digests(&new)?));
        Ok(compute(compare).await??)
    }

    async fn stored_child_blueprint(&self, id: &str) -> Result<ChildBlueprint> {
        let id = &BlueprintId::from(id);
        let blueprint = self.usable_blueprint(id).await?;
        Ok(ChildBlueprint {
            plan: self.store.blueprint_plan_get(&blueprint.owner.tenant_name, id).await?,
            files: BlueprintFiles::stored(id),
        })
    }

    async fn parse_source(&self, source: Source, main: &str) -> Result<ChildBlueprint> {
        let work_dir = Arc::new(self.create_work_dir()?);
        let mut main = main.to_owned();
        let directory = match source {
            Source::Url(url) => {
                let archive = work_dir.path().join("archive");
                let mut file = tokio::fs::File::create(&archive).await?;
                let client = self.filtered_client().await?;
                let downloaded = download(&client, &url.into(), DOWNLOAD_LIMITS, &mut file).await;
                downloaded
                    .map_err(|error| Error::new(ErrorCode::UrlNotFound, format!("blueprint_archive: {error}")))?;
                unpack_into(self.tenant()?, archive, work_dir).await?
            }
            Source::Path(entry) if entry.root.is_dir() => entry,
            Source::Path(entry) if entry.root.extension().is_some_and(|end| end == "yaml" || end == "yml") => {
                main = entry
                    .root
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned();
                let root = work_dir.path().to_owned();
                tokio::fs::copy(&entry.root, root.join(&main)).await?;
                Directory { root, work_dir }
            }
            Source::Path(entry) => unpack_into(self.tenant()?, entry.root.clone(), work_dir).await?,
        };
        Ok(ChildBlueprint {
            plan: Box::pin(self.parse_directory(&directory.root, &main, ParsePurpose::Preview))
                .await?
                .plan,
            files: BlueprintFiles {
                id: None,
                unpacked: OnceCell::from(Some(directory)),
            },
        })
    }

    /// Returns a blueprint's files. A blueprint from a snapshot may have no archive.
    async fn unpacked<'f>(&self, files: &'f BlueprintFiles) -> Result<Option<&'f Directory>> {
        let unpack = || async {
            let id = BlueprintId::from(files.id.clone().unwrap_or_default());
            let reader = match self.blueprint_archive(id).await {
                Err(error) if error.code == ErrorCode::NotFound => return Ok(None),
                found => found?.1,
            };
            let work_dir = Arc::new(self.create_work_dir()?);
            let archive = work_dir.path().join("archive");
            let mut file = tokio::fs::File::create(&archive).await?;
            let mut chunks = Box::pin(reader.read_all());
            while let Some(chunk) = chunks.try_next().await? {
                file.write_all(&chunk).await?;
            }
            file.flush().await?;
            unpack_into(self.tenant()?, archive, work_dir).await.map(Some)
        };
        Ok(files.unpacked.get_or_try_init(unpack).await?.as_ref())
    }
}

async fn unpack_into(tenant: &TenantName, archive: PathBuf, work_dir: Arc<TempWorkDir>) -> Result<Directory> {
    let into = work_dir.path().join("unpacked");
    let (_, root) = unpack_blueprint(tenant, archive, into).await?;
    Ok(Directory { root, work_dir })
}

impl Directory {
    /// Returns a file or directory below this one, unless it is missing or leads outside.
    fn entry(&self, path: &str) -> Option<Self> {
        let root = self.root.join(path).canonicalize().ok()?;
        let work_dir = Arc::clone(&self.work_dir);
        root.starts_with(self.root.canonicalize().ok()?)
            .then_some(Self { root, work_dir })
    }
}

impl Source {
    /// Returns the digest of the main file's name and of the URL or the files, as `cloudify_types/_blueprints.py` does.
    async fn digest(&self, main: &str) -> Result<String> {
        let mut parts = vec![main.to_owned()];
        match self {
            Self::Url(url) => parts.push(url.clone()),
            Self::Path(entry) => {
                let root = entry.root.clone();
                let files = compute(move || file_digests(&root)).await??;
                parts.extend(files.into_iter().flat_map(<[String; 2]>::from));
            }
        }
        Ok(hex::encode(Sha256::digest(parts.join("\0"))))
    }
}

/// Returns the digest of each regular file by its path relative to `root`, which may itself be a file.
fn file_digests(root: &Path) -> std::io::Result<BTreeMap<String, String>> {
    let mut digests = BTreeMap::new();
    let mut unvisited = vec![root.to_owned()];
    let mut buffer = vec![0; 1 << 16];
    while let Some(path) = unvisited.pop() {
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() {
            for entry in path.read_dir()? {
                unvisited.push(entry?.path());
            }
        } else if metadata.is_file() {
            let mut file = std::fs::File::open(&path)?;
            let mut hasher = Sha256::new();
            while let length @ 1.. = file.read(&mut buffer)? {
                hasher.update(&buffer[..length]);
            }
            let name = path.strip_prefix(root).unwrap_or(&path).to_string_lossy();
            digests.insert(name.into_owned(), hex::encode(hasher.finalize()));
        }
    }
    Ok(digests)
}
