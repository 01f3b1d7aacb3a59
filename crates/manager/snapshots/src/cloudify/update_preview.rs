//! Parses a snapshot's blueprints again, and finds what an update to the unchanged files would change. Only the command
//! line uses this module, because a manager does not parse blueprints in its own process.

use std::collections::HashMap;

use conclave_blueprint::deployment::{DeploymentRequest, ManagerLookup, deployment_plan};
use conclave_blueprint::plan::Node;
use conclave_blueprint::topology::IdSource;
use conclave_blueprint::update::{Deployed, EntityType, Update, keep_key_secrets};
use conclave_blueprint::{BlueprintError, DirectoryResolver, Import, Map, Plan, Resolver, StoredPlugin};
use serde_json::json;

use super::Object;
use super::files::Files;
use super::importer::{Index, Key};
use super::model::{ImportedBlueprint, ImportedDeployment, ImportedNode, ImportedPlugin, ImportedVisibility};

/// Maximum number of parsed blueprints in memory.
const MAX_CACHED_PLANS: usize = 100;

/// The blueprints and plugins of a snapshot.
pub(super) struct Catalog<'f> {
    files: &'f Files,
    plugins: Vec<ImportedPlugin>,
    blueprints: Index,
    /// The path of each blueprint's main file.
    main_files: HashMap<Key, String>,
    plans: HashMap<Key, Result<Plan, String>>,
}

impl<'f> Catalog<'f> {
    pub(super) fn new(files: &'f Files) -> Self {
        Self {
            files,
            plugins: Vec::new(),
            blueprints: Index::default(),
            main_files: HashMap::new(),
            plans: HashMap::new(),
        }
    }

    pub(super) fn add_plugin(&mut self, plugin: ImportedPlugin) {
        self.plugins.push(plugin);
    }

    pub(super) fn add_blueprint(&mut self, blueprint: &ImportedBlueprint) {
        let key = Key::new(&blueprint.owner.tenant_name, &blueprint.id);
        let name = blueprint.main_file_name.as_deref().unwrap_or("blueprint.yaml");
        let path = self.files.target("blueprints", &key).join(name);
        self.blueprints.insert(&blueprint.owner, &blueprint.id);
        self.main_files.insert(key, path.display().to_string());
    }

    pub(super) fn visible_plugins(&self, tenant: &str, package: &str) -> Vec<&ImportedPlugin> {
        let is_visible = |plugin: &&ImportedPlugin| {
            plugin.owner.tenant_name == tenant || plugin.owner.visibility == ImportedVisibility::Global
        };
        let versions = self.plugins.iter().filter(|plugin| plugin.package_name == package);
        versions.filter(is_visible).collect()
    }

    fn parse(&mut self, blueprint: Key) -> Result<Plan, String> {
        if let Some(plan) = self.plans.get(&blueprint) {
            return plan.clone();
        }
        let main = self.main_files.get(&blueprint).ok_or("the blueprint is missing")?;
        let resolver = SnapshotResolver {
            catalog: self,
            tenant: &blueprint.tenant,
            directory: DirectoryResolver::new(&self.files.root),
        };
        let plan = conclave_blueprint::parse(main, &resolver).map_err(|errors| errors.to_string());
        if self.plans.len() >= MAX_CACHED_PLANS {
            self.plans.clear();
        }
        self.plans.insert(blueprint, plan.clone());
        plan
    }

    /// Returns the steps that can run operations or that an update rejects.
    pub(super) fn changes_of_update(
        &mut self,
        deployment: &ImportedDeployment,
        nodes: &[ImportedNode],
    ) -> Result<Vec<String>, String> {
        let tenant = deployment.blueprint_tenant.as_deref().unwrap_or_default();
        let declared = self.parse(Key::new(tenant, &deployment.blueprint_id))?;
        let mut inputs = deployment.inputs.clone();
        inputs.retain(|name, _| declared.inputs.contains_key(name.as_str()));
        let request = DeploymentRequest {
            inputs: plan_map(&inputs),
            runtime_only: deployment.runtime_only_evaluation,
            auto_correct: true,
            taken_ids: Vec::new(),
        };
        let planned = deployment_plan(&declared, &request, &AllSecretsExist, &mut SequentialIds(0));
        let evaluated = planned.map_err(|error| error.to_string())?.plan;
        // The JSON round trip gives the plan the form that the database returns.
        let mut plan = Plan::from_json(&evaluated.to_stored()).map_err(|error| error.to_string())?;
        let stored = nodes.iter().map(plan_node).collect::<Result<Vec<_>, _>>()?;
        let stored_by_name: HashMap<&str, &Node> = stored.iter().map(|node| (&*node.name, node)).collect();
        for node in &mut plan.nodes {
            if let Some(stored) = stored_by_name.get(&*node.name) {
                keep_key_secrets(node, stored);
            }
        }
        let groups = plan_map(&deployment.groups);
        let deployed = Deployed {
            nodes: &stored,
            groups: &groups,
            ..Deployed::from(&plan)
        };
        let update = Update::between(&deployed, &plan);
        let steps = update.steps.iter().chain(&update.unsupported);
        let relevant = steps.filter(|step| step.entity_type != EntityType::Plugin);
        Ok(relevant.map(ToString::to_string).collect())
    }
}

fn plan_map(object: &Object) -> Map {
    object.iter().map(|(name, value)| (name.as_str(), value)).collect()
}

fn plan_node(row: &ImportedNode) -> Result<Node, String> {
    let mut node = json!(row);
    node["name"] = json!(row.id);
    node["deployment_plugins_to_install"] = json!([]);
    node["capabilities"] = json!({"scalable": {"properties": {}}});
    serde_json::from_value(node).map_err(|error| format!("node {}: {error}", row.id))
}

/// Resolves the imports of a tenant's blueprint within the snapshot.
struct SnapshotResolver<'c> {
    catalog: &'c Catalog<'c>,
    tenant: &'c str,
    directory: DirectoryResolver,
}

impl Resolver for SnapshotResolver<'_> {
    fn locate(&self, import: Import<'_>) -> Option<String> {
        self.directory.locate(import)
    }

    fn read(&self, location: &str) -> Result<String, String> {
        self.directory.read(location)
    }

    fn has_script(&self, main: &str, path: &str) -> bool {
        self.directory.has_script(main, path)
    }

    fn display_name(&self, location: &str) -> String {
        self.directory.display_name(location)
    }

    fn plugins(&self, package: &str) -> Vec<StoredPlugin> {
        let mut stored = Vec::new();
        for plugin in self.catalog.visible_plugins(self.tenant, package) {
            let dir = self.catalog.files.root.join("plugins").join(plugin.id.to_string());
            let location = |name: &String| dir.join(name).display().to_string();
            stored.push(StoredPlugin {
                version: plugin.package_version.clone(),
                distribution: plugin.distribution.clone(),
                files: plugin.yaml_files.iter().map(location).collect(),
                metadata: None,
            });
        }
        stored
    }

    fn blueprint(&self, id: &str) -> Option<String> {
        let key = self.catalog.blueprints.find(self.tenant, id)?;
        self.catalog.main_files.get(&key).cloned()
    }
}

/// A plan contains only the names of secrets, so their existence does not affect the comparison.
struct AllSecretsExist;

impl ManagerLookup for AllSecretsExist {
    fn has_secret(&self, _: &str) -> Result<Option<bool>, BlueprintError> {
        Ok(Some(true))
    }
}

struct SequentialIds(u32);

impl IdSource for SequentialIds {
    fn suffix(&mut self) -> String {
        self.0 += 1;
        format!("{:06x}", self.0)
    }
}
