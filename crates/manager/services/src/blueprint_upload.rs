//! Validates and stores uploaded blueprints.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use conclave_archive::{ArchiveKind, Limits, single_dir, unpack};
use conclave_blueprint::{Plan, Resolver, parse};
use conclave_model::{
    Blueprint, BlueprintId, BlueprintState, ErrorCode, Execution, New, UploadBlueprint, UploadExecution, non_empty,
};
use conclave_runtime::{TempWorkDir, compute};
use conclave_store::{NewBlueprint, ResourceWithFiles, StoreError, TenantScope, TenantUser, request_transaction};
use conclave_types::ExecutionId;
use serde_json::Value;
use unicode_normalization::UnicodeNormalization;
use uuid::Uuid;

use crate::diagnostics::diagnostics_json;
use crate::labels::Labels;
use crate::plugin_catalog::MissingPlugins;
use crate::resolver::{ManagerResolver, ReplicatedTree};
use crate::staging::{StagedFiles, already_exists_error};
use crate::{Error, Result, Services, Session, on_blocking_pool};

const INVALID_PREFIX: &str = "Invalid blueprint - ";

/// The files of a valid upload.
struct Unpacked {
    kind: ArchiveKind,
    /// Root directory of the unpacked files.
    root: PathBuf,
    /// The temporary directory that contains `root`.
    work_dir: TempWorkDir,
}

impl Session {
    /// Checks that an upload may use this ID, so that a request can be rejected before the client sends the archive.
    pub async fn blueprint_check_id(&self, id: &New<BlueprintId>) -> Result<()> {
        if self.store.blueprint_exists(self.tenant()?, id).await? {
            return Err(already_exists_error(self.tenant()?, id));
        }
        Ok(())
    }

    /// Validates a blueprint as an upload does. It stores only an execution, and only if `is_recorded` is set.
    pub async fn blueprint_validate(
        &self,
        id: &New<BlueprintId>,
        options: UploadBlueprint,
        archive: &Path,
        is_recorded: bool,
    ) -> Result<Option<Blueprint>> {
        let (new, unpacked) = self.parse_upload(id, options, archive).await?;
        compute(move || drop(unpacked)).await?;
        if !is_recorded {
            return Ok(None);
        }
        self.store.blueprint_validation_record(&new).await?;
        let execution: Execution = self
            .store
            .get(&TenantScope::All, &new.upload_execution.to_string())
            .await?;
        Ok(Some(Blueprint {
            id: new.id.into(),
            owner: execution.owner.clone(),
            created_at: execution.created_at,
            updated_at: execution.created_at,
            main_file_name: Some(new.main_file_name),
            description: new.description,
            state: if new.plan.is_ok() {
                BlueprintState::Validating
            } else {
                BlueprintState::Invalid
            },
            error: new.plan.err(),
            error_traceback: None,
            is_hidden: false,
            labels: new.labels,
            requirements: Value::Null,
            upload_execution: UploadExecution::Exists(execution.into()),
            plan: None,
        }))
    }

    /// Parses, replicates and stores a blueprint. `archive` must be in the work directory, and is moved.
    pub async fn blueprint_upload(
        &self,
        id: &New<BlueprintId>,
        options: UploadBlueprint,
        archive: &Path,
    ) -> Result<Blueprint> {
        let (new, unpacked) = self.parse_upload(id, options, archive).await?;
        let Some(Unpacked { kind, root, work_dir }) = unpacked else {
            self.store.blueprint_create(&new).await?;
            return self.read(id).await;
        };
        let archive_dir = work_dir.path().join("archive");
        std::fs::create_dir(&archive_dir)?;
        std::fs::rename(archive, archive_dir.join(format!("{}.{}", new.id, kind.extension())))?;
        let resource = ResourceWithFiles::Blueprint {
            tenant: new.tenant.clone(),
            id: new.id.clone(),
        };
        self.remove_files_unless_created(resource).await?;
        let staged = StagedFiles::stage(self, &new.tenant, id, root, archive_dir).await?;
        let store = self.store.clone();
        let created = on_blocking_pool(async move { Ok(store.blueprint_create(&new).await?) }).await;
        if let Err(error) = created {
            staged.roll_back(&self.files).await;
            return Err(error);
        }
        let files = self.files.clone();
        let finalize = async move {
            if let Err(error) = staged.commit(&files).await {
                tracing::error!(%error, "failed to restore a blueprint's files after a concurrent upload");
            }
            drop(work_dir);
        };
        request_transaction::after_commit(finalize).await;
        self.read(id).await
    }

    /// Returns the row to store and the files. An invalid blueprint is an error, unless the upload is asynchronous: it
    /// then has a row with the reason, and no files.
    async fn parse_upload(
        &self,
        id: &str,
        options: UploadBlueprint,
        archive: &Path,
    ) -> Result<(NewBlueprint, Option<Unpacked>)> {
        if options.skip_execution {
            return Err(Error::bad_request(
                "skip_execution is not supported: this manager parses every uploaded blueprint",
            ));
        }
        let (reader, visibility) = (self.reader()?, self.visibility(&options.visibility)?);
        let mut labels = Labels::from_request(&options.labels)?;
        let main_file_name = non_empty(options.application_file_name).unwrap_or_else(|| "blueprint.yaml".into());
        let mut missing = MissingPlugins::default();
        let (work_dir, parsed) = loop {
            let (work_dir, resolver) = (self.create_work_dir()?, self.resolver_factory(&reader).await?);
            let (archive, dir, main) = (
                archive.to_owned(),
                work_dir.path().join("unpacked"),
                main_file_name.clone(),
            );
            let noted = missing.clone();
            let resolver = move |root: &Path| resolver(root).with_missing_plugins(noted);
            let parsed = compute(move || unpack_and_parse(&archive, &dir, &main, resolver)).await?;
            if parsed.is_ok() || !Box::pin(self.consult_catalog(&mut missing)).await? {
                break (work_dir, parsed);
            }
        };
        let (plan, unpacked) = match parsed {
            Ok((kind, root, plan)) => {
                labels = labels.with_declared(&plan["blueprint_labels"])?;
                (Ok(plan), Some(Unpacked { kind, root, work_dir }))
            }
            Err(error) if options.async_upload && error.code == ErrorCode::InvalidBlueprint => (
                Err(error.message.trim_start_matches(INVALID_PREFIX).replace('\0', "<NUL>")),
                None,
            ),
            Err(error) => return Err(error),
        };
        let new = NewBlueprint {
            tenant: reader.tenant,
            id: id.to_owned(),
            visibility: visibility.unwrap_or_default(),
            creator: self.user_id(),
            main_file_name,
            description: plan
                .as_ref()
                .ok()
                .and_then(|plan| plan["description"].as_str())
                .map(str::to_owned),
            plan,
            labels: labels.created_by(&reader.user),
            upload_execution: ExecutionId(Uuid::new_v4()),
        };
        Ok((new, unpacked))
    }
}

impl Services {
    /// Returns the plan of a blueprint. The caller must check visibility.
    pub async fn plan(&self, tenant: &str, id: &str) -> Result<Plan> {
        let text = self.store.blueprint_plan_text(tenant, id).await?;
        let plan = compute(move || Plan::from_json_str(&text)).await?;
        plan.map_err(|error| Error::internal(format!("the plan of blueprint {id} cannot be read: {error}")))
    }

    /// Parses a stored blueprint again with additional plugin version constraints, keyed by package name.
    pub(crate) async fn plan_with_versions(
        &self,
        reader: &TenantUser,
        id: &str,
        constraints: HashMap<String, String>,
    ) -> Result<Value> {
        // The upload directory stays empty, because all of the blueprint's files are in the replicated tree.
        let empty_dir = self.create_work_dir()?;
        let (resolver, blueprint) = (self.resolver_factory(reader).await?, id.to_owned());
        let parsing = compute(move || {
            let resolver = resolver(empty_dir.path()).with_constraints(constraints);
            let main = resolver.blueprint(&blueprint);
            let main = main.ok_or_else(|| StoreError::NotFound(format!("The main file of blueprint {blueprint}")))?;
            let plan = parse(&main, &resolver).map_err(|errors| {
                let message =
                    format!("blueprint {blueprint} cannot be read with other versions of its plugins: {errors}");
                Error::new(ErrorCode::PluginsUpdateFailed, message)
            })?;
            Ok(plan.to_json())
        });
        parsing.await?
    }

    /// Returns a function that builds the import resolver for a blueprint directory. The resolver offers the blueprints
    /// and plugins that `reader` may import.
    async fn resolver_factory(
        &self,
        reader: &TenantUser,
    ) -> Result<impl FnOnce(&Path) -> ManagerResolver<ReplicatedTree> + Send + use<>, StoreError> {
        let blueprints = self.store.blueprints_importable(reader).await?;
        let plugins = self.store.plugins_importable(reader).await?;
        let tree = ReplicatedTree {
            files: self.files.clone(),
            runtime: tokio::runtime::Handle::current(),
        };
        let tenant = reader.tenant.clone();
        Ok(move |root: &Path| ManagerResolver::new(root, tree, blueprints, &tenant).with_plugins(plugins))
    }
}

/// Unpacks the archive, parses the blueprint and validates its policies. This function blocks.
fn unpack_and_parse<R: Resolver>(
    archive: &Path,
    dir: &Path,
    main: &str,
    resolver: impl FnOnce(&Path) -> R,
) -> Result<(ArchiveKind, PathBuf, Value)> {
    let kind = unpack(archive, dir, &Limits::default())?;
    let root = single_dir(dir).unwrap_or_else(|| dir.to_owned());
    add_composed_names(&root, Path::new(""))?;
    if !root.join(main).is_file() {
        return Err(invalid_blueprint(
            format!("the archive has no {main}; {}", describe_yaml_files(&root)),
            None,
        ));
    }
    let resolver = resolver(&root);
    let plan = parse(main, &resolver)
        .map_err(|errors| invalid_blueprint(errors.to_string(), Some(diagnostics_json(&errors.0, &resolver))))?;
    let plan = plan.to_stored();
    check_policies(&root, &plan)?;
    Ok((kind, root, plan))
}

/// Makes the files below `root/dir` also available under their composed Unicode names. macOS stores `é` as `e` and a
/// combining accent, but finds the file by either spelling, and editors write the composed one.
fn add_composed_names(root: &Path, dir: &Path) -> std::io::Result<()> {
    let entries: Vec<_> = std::fs::read_dir(root.join(dir))?.collect::<Result<_, _>>()?;
    for entry in entries {
        let (path, kind) = (dir.join(entry.file_name()), entry.file_type()?);
        let composed = root.join(
            path.to_str()
                .map_or_else(|| path.clone(), |path| path.nfc().collect::<String>().into()),
        );
        let is_link = |path: &Path| path.starts_with(root) && path.is_symlink();
        if kind.is_dir() {
            add_composed_names(root, &path)?;
        } else if kind.is_file() && !composed.ancestors().any(is_link) && !composed.exists() {
            composed.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            std::fs::hard_link(entry.path(), composed)?;
        }
    }
    Ok(())
}

/// Rejects a blueprint that has an invalid or unsupported policy.
fn check_policies(root: &Path, plan: &Value) -> Result<()> {
    let read_source = |source: &str| {
        let file = root.join(source).canonicalize().ok()?;
        let is_allowed = file.starts_with(root.canonicalize().ok()?) && file.metadata().ok()?.len() < 1 << 20;
        conclave_yaml::decode(is_allowed.then(|| std::fs::read(file))?.ok()?).ok()
    };
    let files = conclave_policies::sources(plan)
        .into_iter()
        .filter_map(|source| Some((source, read_source(source)?)))
        .collect();
    let mut policies = conclave_policies::parse_policies(plan, None, &files).into_iter();
    policies.try_for_each(|policy| {
        policy
            .map(drop)
            .map_err(|error| invalid_blueprint(error.to_string(), None))
    })
}

fn invalid_blueprint(reason: String, diagnostics: Option<Value>) -> Error {
    let error = Error::new(ErrorCode::InvalidBlueprint, format!("{INVALID_PREFIX}{reason}"));
    diagnostics
        .into_iter()
        .fold(error, |error, faults| error.with_field("faults", faults))
}

/// Lists the YAML files near the root of the archive for an error message, as candidates for the main file.
fn describe_yaml_files(root: &Path) -> String {
    const MAX_LISTED: usize = 10;
    let mut names = Vec::new();
    let mut dirs = vec![(root.to_owned(), 0)];
    while let Some((dir, depth)) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if depth < 3 {
                    dirs.push((path, depth + 1));
                }
            } else if path
                .extension()
                .is_some_and(|extension| extension == "yaml" || extension == "yml")
            {
                let relative = path.strip_prefix(root).unwrap_or(&path);
                names.push(relative.to_string_lossy().into_owned());
            }
        }
    }
    names.sort_by_key(|name| (name.matches('/').count(), name.clone()));
    let more = if names.len() > MAX_LISTED { " and others" } else { "" };
    names.truncate(MAX_LISTED);
    if names.is_empty() {
        "it contains no YAML file".into()
    } else {
        format!(
            "it contains {}{more}: specify which one is the main file",
            names.join(", ")
        )
    }
}
