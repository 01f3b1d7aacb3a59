//! Validates and stores uploaded blueprints.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use conclave_archive::{ArchiveKind, Limits, single_dir, unpack};
use conclave_blueprint::{Plan, Resolver, parse};
use conclave_runtime::{TempWorkDir, clock, compute, spawn_blocking_future};
use conclave_store::{NewBlueprint, StoreError, TenantUser, Visibility};
use conclave_types::ExecutionId;
use serde_json::Value;
use uuid::Uuid;

use crate::diagnostics::diagnostics_json;
use crate::error::ResourceServiceError;
use crate::ids::check_id_starts_with_letter;
use crate::labels::Labels;
use crate::resolver::{ManagerResolver, ReplicatedTree};
use crate::staging::{StagedFiles, already_exists_error};
use crate::{Creator, ResourceService};

/// A blueprint upload that this node has received.
#[derive(Debug)]
pub struct BlueprintUpload {
    pub id: String,
    /// A zip or tar archive on the same file system as the work directory. Storing the blueprint moves this file.
    pub archive: PathBuf,
    /// Path of the main file inside the archive.
    pub main: String,
    pub visibility: Visibility,
    /// Labels to add to those that the blueprint declares.
    pub labels: Labels,
}

/// A validated upload that is ready to be stored.
struct ParsedUpload {
    blueprint: NewBlueprint,
    kind: ArchiveKind,
    /// Root directory of the unpacked files.
    root: PathBuf,
    /// The temporary directory that contains `root`.
    work_dir: TempWorkDir,
}

impl ResourceService {
    /// Checks that an upload may use this ID, so that a request can be rejected before the client sends the archive.
    ///
    /// # Errors
    /// [`ResourceServiceError::Malformed`] if the ID is invalid; [`StoreError::Conflict`] if it is already in use.
    pub async fn check_blueprint_id(&self, tenant: &str, id: &str) -> Result<(), ResourceServiceError> {
        check_id_starts_with_letter("blueprint_id", id)?;
        if self.store.blueprint_exists(tenant, id).await? {
            return Err(already_exists_error(tenant, id));
        }
        Ok(())
    }

    /// Validates a blueprint as an upload does, but stores nothing and does not check whether the ID is in use.
    ///
    /// # Errors
    /// [`ResourceServiceError::Blueprint`] if the blueprint is invalid; [`ResourceServiceError::Malformed`] if the ID,
    /// the archive or a label is invalid.
    pub async fn validate_blueprint(
        &self,
        creator: &Creator,
        upload: &BlueprintUpload,
    ) -> Result<(), ResourceServiceError> {
        let parsed = self.parse_upload(creator, upload).await?;
        Ok(compute(move || drop(parsed)).await?)
    }

    /// Parses, replicates and stores a blueprint.
    ///
    /// # Errors
    /// The errors of [`Self::validate_blueprint`]; [`StoreError::Conflict`] if the ID is already in use.
    pub async fn upload_blueprint(
        &self,
        creator: &Creator,
        upload: &BlueprintUpload,
    ) -> Result<(), ResourceServiceError> {
        let ParsedUpload {
            blueprint,
            kind,
            root,
            work_dir,
        } = self.parse_upload(creator, upload).await?;
        let (id, archive_dir) = (&upload.id, work_dir.path().join("archive"));
        std::fs::create_dir(&archive_dir)?;
        std::fs::rename(&upload.archive, archive_dir.join(format!("{id}.{}", kind.extension())))?;
        let staged = StagedFiles::stage(self, &creator.reader.tenant, id, root, archive_dir).await?;
        let store = self.store.clone();
        match spawn_blocking_future(async move { store.blueprint_create(&blueprint).await }).await? {
            Ok(()) => staged.commit(&self.files).await,
            // The blueprint may have been stored, so its files must be kept.
            Err(error @ StoreError::UnknownOutcome) => Err(error.into()),
            Err(error) => {
                staged.roll_back(&self.files).await;
                Err(error.into())
            }
        }
    }

    /// Returns the plan of a blueprint. The caller must check visibility.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the blueprint does not exist.
    pub async fn plan(&self, tenant: &str, id: &str) -> Result<Plan, ResourceServiceError> {
        let text = self.store.blueprint_plan_text(tenant, id).await?;
        let plan = compute(move || Plan::from_json_str(&text)).await?;
        plan.map_err(|error| {
            ResourceServiceError::internal(format!("the plan of blueprint {id} cannot be read: {error}"))
        })
    }

    /// Parses a stored blueprint again with additional plugin version constraints, keyed by package name.
    ///
    /// # Errors
    /// [`ResourceServiceError::PluginVersions`] if parsing fails; [`StoreError::NotFound`] if the blueprint's main file
    /// is not found.
    pub async fn plan_with_versions(
        &self,
        reader: &TenantUser,
        id: &str,
        constraints: HashMap<String, String>,
    ) -> Result<Value, ResourceServiceError> {
        // The upload directory stays empty, because all of the blueprint's files are in the replicated tree.
        let empty_dir = self.create_work_dir()?;
        let (resolver, blueprint) = (self.resolver_factory(reader).await?, id.to_owned());
        let parsing = compute(move || {
            let resolver = resolver(empty_dir.path()).with_constraints(constraints);
            let main = resolver.blueprint(&blueprint);
            let main = main.ok_or_else(|| StoreError::NotFound(format!("The main file of blueprint {blueprint}")))?;
            let plan = parse(&main, &resolver).map_err(|errors| ResourceServiceError::PluginVersions {
                blueprint,
                diagnostics: errors.to_string(),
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

    async fn parse_upload(
        &self,
        creator: &Creator,
        upload: &BlueprintUpload,
    ) -> Result<ParsedUpload, ResourceServiceError> {
        check_id_starts_with_letter("blueprint_id", &upload.id)?;
        let (work_dir, resolver) = (self.create_work_dir()?, self.resolver_factory(&creator.reader).await?);
        let (archive, dir, main) = (
            upload.archive.clone(),
            work_dir.path().join("unpacked"),
            upload.main.clone(),
        );
        let (kind, root, plan) = compute(move || unpack_and_parse(&archive, &dir, &main, resolver)).await??;
        let labels = upload.labels.clone().with_declared(&plan["blueprint_labels"])?;
        let blueprint = NewBlueprint {
            tenant: creator.reader.tenant.clone(),
            id: upload.id.clone(),
            visibility: upload.visibility,
            creator: creator.id,
            main_file_name: upload.main.clone(),
            description: plan["description"].as_str().map(str::to_owned),
            plan,
            labels: labels.to_json(&creator.reader.user, clock::now()),
            upload_execution: ExecutionId(Uuid::new_v4()),
        };
        Ok(ParsedUpload {
            blueprint,
            kind,
            root,
            work_dir,
        })
    }
}

/// Unpacks the archive, parses the blueprint and validates its policies. This function blocks.
fn unpack_and_parse<R: Resolver>(
    archive: &Path,
    dir: &Path,
    main: &str,
    resolver: impl FnOnce(&Path) -> R,
) -> Result<(ArchiveKind, PathBuf, Value), ResourceServiceError> {
    let kind = unpack(archive, dir, &Limits::default())?;
    let root = single_dir(dir).unwrap_or_else(|| dir.to_owned());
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

/// Rejects a blueprint that has an invalid or unsupported policy.
fn check_policies(root: &Path, plan: &Value) -> Result<(), ResourceServiceError> {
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

fn invalid_blueprint(reason: String, diagnostics: Option<Value>) -> ResourceServiceError {
    let message = format!("Invalid blueprint - {reason}");
    ResourceServiceError::Blueprint { message, diagnostics }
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
