//! How a blueprint comes in.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use conclave_archive::{ArchiveKind, Limits, single_folder, unpack};
use conclave_blueprint::{Plan, Resolver, parse};
use conclave_runtime::{WorkFolder, aside, clock, compute};
use conclave_store::{NewBlueprint, Reader, StoreError, Visibility};
use conclave_types::ExecutionId;
use serde_json::Value;
use uuid::Uuid;

use crate::error::IntakeError;
use crate::faults::faults;
use crate::ids::check_lettered_id;
use crate::labels::Labels;
use crate::place::{Place, taken};
use crate::resolver::{ManagerResolver, ReplicatedTree};
use crate::{Creator, Intake};

/// A blueprint that has arrived on this node.
#[derive(Debug)]
pub struct BlueprintUpload {
    /// Its id.
    pub id: String,
    /// A zip or tar on the disk of the folder for work. It is moved away when it is stored.
    pub archive: PathBuf,
    /// Its main file, within the archive.
    pub main: String,
    /// Who sees it.
    pub visibility: Visibility,
    /// Besides those that it declares.
    pub labels: Labels,
}

/// An upload that is fit to be stored.
struct Read {
    new: NewBlueprint,
    kind: ArchiveKind,
    /// Its files.
    root: PathBuf,
    /// Holds them.
    work: WorkFolder,
}

impl Intake {
    /// Refuses an id that an upload would be refused for, so that nobody sends an archive in vain.
    ///
    /// # Errors
    /// [`IntakeError::Malformed`]; [`StoreError::Conflict`] when it is taken.
    pub async fn check_blueprint_id(&self, tenant: &str, id: &str) -> Result<(), IntakeError> {
        check_lettered_id("blueprint_id", id)?;
        if self.store.blueprint_exists(tenant, id).await? {
            return Err(taken(tenant, id));
        }
        Ok(())
    }

    /// Refuses what an upload would, whether or not the id is taken, and keeps nothing.
    ///
    /// # Errors
    /// [`IntakeError::Blueprint`]; [`IntakeError::Malformed`] for its id, its archive or a label.
    pub async fn validate_blueprint(&self, by: &Creator, upload: &BlueprintUpload) -> Result<(), IntakeError> {
        let read = self.read(by, upload).await?;
        Ok(compute(move || drop(read)).await?)
    }

    /// Reads, replicates and stores a blueprint.
    ///
    /// # Errors
    /// Those of [`Self::validate_blueprint`]; [`StoreError::Conflict`] when its id is taken.
    pub async fn upload_blueprint(&self, by: &Creator, upload: &BlueprintUpload) -> Result<(), IntakeError> {
        let Read { new, kind, root, work } = self.read(by, upload).await?;
        let (id, packed) = (&upload.id, work.path().join("archive"));
        std::fs::create_dir(&packed)?;
        std::fs::rename(&upload.archive, packed.join(format!("{id}.{}", kind.extension())))?;
        let place = Place::take(self, &by.reader.tenant, id, root, packed).await?;
        let store = self.store.clone();
        match aside(async move { store.blueprint_create(&new).await }).await? {
            Ok(()) => place.keep(&self.files).await,
            // It may be stored: its files must stay.
            Err(error @ StoreError::UnknownOutcome) => Err(error.into()),
            Err(error) => {
                place.give_back(&self.files).await;
                Err(error.into())
            }
        }
    }

    /// The plan of a blueprint. Who may see it is the caller's to ask.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn plan(&self, tenant: &str, id: &str) -> Result<Plan, IntakeError> {
        let text = self.store.blueprint_plan_text(tenant, id).await?;
        let plan = compute(move || Plan::from_text(&text)).await?;
        plan.map_err(|error| IntakeError::defect(format!("the plan of blueprint {id} cannot be read: {error}")))
    }

    /// Reads a stored blueprint once more, with these constraints on the versions of its plugins, by package.
    ///
    /// # Errors
    /// [`IntakeError::PluginVersions`]; [`StoreError::NotFound`].
    pub async fn plan_with_versions(
        &self,
        reader: &Reader,
        id: &str,
        constraints: HashMap<String, String>,
    ) -> Result<Value, IntakeError> {
        // Nothing is beside it: all of its files are in the tree.
        let nowhere = self.work()?;
        let (resolver, blueprint) = (self.resolver(reader).await?, id.to_owned());
        let reading = compute(move || {
            let resolver = resolver(nowhere.path()).with_constraints(constraints);
            let main = resolver.blueprint(&blueprint);
            let main = main.ok_or_else(|| StoreError::NotFound(format!("The main file of blueprint {blueprint}")))?;
            let plan = parse(&main, &resolver).map_err(|faults| IntakeError::PluginVersions {
                blueprint,
                faults: faults.to_string(),
            })?;
            Ok(plan.to_json())
        });
        reading.await?
    }

    /// Gives the resolver of a blueprint in a folder, with what the reader may import.
    async fn resolver(
        &self,
        reader: &Reader,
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

    async fn read(&self, by: &Creator, upload: &BlueprintUpload) -> Result<Read, IntakeError> {
        check_lettered_id("blueprint_id", &upload.id)?;
        let (work, resolver) = (self.work()?, self.resolver(&by.reader).await?);
        let (archive, folder, main) = (
            upload.archive.clone(),
            work.path().join("unpacked"),
            upload.main.clone(),
        );
        let (kind, root, plan) = compute(move || take_apart(&archive, &folder, &main, resolver)).await??;
        let labels = upload.labels.clone().with_declared(&plan["blueprint_labels"])?;
        let new = NewBlueprint {
            tenant: by.reader.tenant.clone(),
            id: upload.id.clone(),
            visibility: upload.visibility,
            creator: by.id,
            main_file_name: upload.main.clone(),
            description: plan["description"].as_str().map(str::to_owned),
            plan,
            labels: labels.to_json(&by.reader.user, clock::now()),
            upload_execution: ExecutionId(Uuid::new_v4()),
        };
        Ok(Read { new, kind, root, work })
    }
}

/// Unpacks and parses. Blocking.
fn take_apart<R: Resolver>(
    archive: &Path,
    folder: &Path,
    main: &str,
    resolver: impl FnOnce(&Path) -> R,
) -> Result<(ArchiveKind, PathBuf, Value), IntakeError> {
    let kind = unpack(archive, folder, &Limits::default())?;
    let root = single_folder(folder).unwrap_or_else(|| folder.to_owned());
    if !root.join(main).is_file() {
        return Err(invalid(
            format!("the archive has no {main}; {}", held_yaml(&root)),
            None,
        ));
    }
    let resolver = resolver(&root);
    let plan = parse(main, &resolver).map_err(|found| invalid(found.to_string(), Some(faults(&found.0, &resolver))))?;
    let plan = plan.to_stored();
    check_policies(&root, &plan)?;
    Ok((kind, root, plan))
}

/// Refuses a policy that could never act.
fn check_policies(root: &Path, plan: &Value) -> Result<(), IntakeError> {
    let read = |source: &str| {
        let file = root.join(source).canonicalize().ok()?;
        let is_fit = file.starts_with(root.canonicalize().ok()?) && file.metadata().ok()?.len() < 1 << 20;
        conclave_yaml::decode(is_fit.then(|| std::fs::read(file))?.ok()?).ok()
    };
    let files = conclave_policies::sources(plan)
        .into_iter()
        .filter_map(|source| Some((source, read(source)?)))
        .collect();
    let mut policies = conclave_policies::read(plan, None, &files).into_iter();
    policies.try_for_each(|policy| policy.map(drop).map_err(|error| invalid(error.to_string(), None)))
}

fn invalid(why: String, faults: Option<Value>) -> IntakeError {
    let message = format!("Invalid blueprint - {why}");
    IntakeError::Blueprint { message, faults }
}

/// Names the YAML files near the top, of which one may be meant.
fn held_yaml(root: &Path) -> String {
    const SHOWN: usize = 10;
    let mut found = Vec::new();
    let mut folders = vec![(root.to_owned(), 0)];
    while let Some((folder, depth)) = folders.pop() {
        for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if depth < 3 {
                    folders.push((path, depth + 1));
                }
            } else if path
                .extension()
                .is_some_and(|extension| extension == "yaml" || extension == "yml")
            {
                let below = path.strip_prefix(root).unwrap_or(&path);
                found.push(below.to_string_lossy().into_owned());
            }
        }
    }
    found.sort_by_key(|name| (name.matches('/').count(), name.clone()));
    let more = if found.len() > SHOWN { " and others" } else { "" };
    found.truncate(SHOWN);
    if found.is_empty() {
        "it contains no YAML file".into()
    } else {
        format!(
            "it contains {}{more}: specify which one is the main file",
            found.join(", ")
        )
    }
}
