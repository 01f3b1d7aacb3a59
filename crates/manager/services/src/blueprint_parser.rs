//! Parses blueprints on a manager, with the imports that are available to the caller.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use conclave_archive::{ArchiveKind, Limits, single_dir, unpack};
use conclave_blueprint::{Plan, Resolver, parse};
use conclave_model::{BlueprintId, ErrorCode, TenantName};
use conclave_runtime::compute;
use conclave_store::{StoreError, TenantUser};
use serde_json::Value;
use unicode_normalization::UnicodeNormalization;

use crate::diagnostics::diagnostics_json;
use crate::plugin_catalog::MissingPlugins;
use crate::resolver::{ManagerResolver, ReplicatedTree};
use crate::url_imports::MissingUrls;
use crate::{Error, Result, Services, Session};

pub(crate) const INVALID_PREFIX: &str = "Invalid blueprint - ";

/// Whether a missing plugin is uploaded from the operator's catalog.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Catalog {
    Use,
    Ignore,
}

impl Session {
    /// Returns the plan of the blueprint in `root`. The files that it imports by URL are added to that directory.
    pub(crate) async fn parse_directory(&self, root: &Path, main: &str, catalog: Catalog) -> Result<Value> {
        let reader = self.reader()?;
        let mut plugins = MissingPlugins::default();
        let urls = MissingUrls::default();
        loop {
            let resolver = self.resolver_factory(&reader).await?(root).with_missing(plugins.clone(), urls.clone());
            let directory = root.to_owned();
            let main = main.to_owned();
            let parsed = compute(move || parse_files(&directory, &main, &resolver)).await?;
            let has_more_imports = parsed.is_err()
                && (self.download_imports(&urls, root).await?
                    || catalog == Catalog::Use && Box::pin(self.consult_catalog(&mut plugins)).await?);
            if !has_more_imports {
                return parsed;
            }
        }
    }
}

impl Services {
    /// Returns the plan of a blueprint. The caller must check visibility.
    pub async fn plan(&self, tenant: &TenantName, id: &BlueprintId) -> Result<Plan> {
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

/// Unpacks a blueprint's archive, and returns its kind and the blueprint's root. This function blocks.
pub(crate) fn unpack_blueprint(archive: &Path, dir: &Path) -> Result<(ArchiveKind, PathBuf)> {
    let kind = unpack(archive, dir, &Limits::default())?;
    let root = single_dir(dir).unwrap_or_else(|| dir.to_owned());
    add_composed_names(&root, Path::new(""))?;
    Ok((kind, root))
}

/// Parses a blueprint and validates its policies. This function blocks.
fn parse_files(root: &Path, main: &str, resolver: &impl Resolver) -> Result<Value> {
    if !root.join(main).is_file() {
        return Err(invalid_blueprint(
            format!("the archive has no {main}; {}", describe_yaml_files(root)),
            None,
        ));
    }
    let plan = parse(main, resolver)
        .map_err(|errors| invalid_blueprint(errors.to_string(), Some(diagnostics_json(&errors.0, resolver))))?;
    let plan = plan.to_stored();
    check_policies(root, &plan)?;
    Ok(plan)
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
