//! Imports deployments with their nodes, instances, dependencies and groups.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::agent_keys::{self, KeySecrets};
use super::importer::{BROKEN_REFERENCE, DUPLICATE, Importer, Index, Key, ORPHAN};
use super::model::{
    ImportedDependency, ImportedDeployment, ImportedDeploymentGroup, ImportedDeploymentMembership, ImportedInstance,
    ImportedNode,
};
use super::{Result, invalid_object};

/// The settings with which a manager connects to an agent's host. An agent's other fields describe the old manager.
const HOST_SETTINGS: [&str; 8] = [
    "user",
    "key",
    "password",
    "port",
    "ip",
    "install_method",
    "env",
    "windows",
];

struct NodeSummary {
    /// The number of instances that have been imported.
    instances: i32,
    /// The node's SSH key, if a function provides it.
    key_call: Option<Value>,
}

/// The nodes by deployment and name.
type Nodes = HashMap<Key, HashMap<String, NodeSummary>>;

impl Importer {
    pub(super) fn import_deployments(&mut self, blueprints: &Index, sites: &Index) -> Result<Index> {
        let mut deployments = Index::default();
        let mut labels = self.read_labels("deployments_labels")?;
        for row in self.spool.read::<ImportedDeployment>("deployments")? {
            let mut row = row?;
            let key = self.key("deployment", &row.owner, &row.id)?;
            let subject = key.describe("deployment");
            // A deployment is never left out, because nothing would manage its resources any more.
            if !deployments.insert(&row.owner, &row.id) {
                return Err(invalid_object(subject, "its ID is used twice"));
            }
            let blueprint = blueprints.resolve(&key.tenant, &row.blueprint_id, &mut row.blueprint_tenant);
            if blueprint.is_none() {
                return Err(invalid_object(
                    subject,
                    format!("the snapshot lacks its blueprint {}", row.blueprint_id),
                ));
            }
            if !sites.resolve_optional(&key.tenant, row.site_name.as_deref(), &mut row.site_tenant) {
                row.site_name = None;
                self.report
                    .add_problem(BROKEN_REFERENCE, format!("the site of {subject}"));
            }
            row.display_name.get_or_insert_with(|| key.id.clone());
            self.attach_labels(&mut labels, &key, &mut row.labels);
            self.files.import_deployment(&key, &mut self.report)?;
            self.write("deployments", &row)?;
        }
        Ok(deployments)
    }

    pub(super) fn import_topologies(&mut self, deployments: &Index) -> Result<()> {
        let key_secrets = self.import_agent_keys()?;
        let nodes = self.import_nodes(deployments, &key_secrets)?;
        self.import_instances(deployments, nodes, &key_secrets)
    }

    fn import_nodes(&mut self, deployments: &Index, key_secrets: &KeySecrets) -> Result<Nodes> {
        let mut nodes = Nodes::new();
        for node in self.spool.read::<ImportedNode>("nodes")? {
            let mut node = node?;
            let subject = describe_part("node", &node.id, &node.tenant_name, &node.deployment_id);
            let found = deployments.resolve(&node.tenant_name, &node.deployment_id, &mut node.deployment_tenant);
            let Some(deployment) = found else {
                self.report.add_problem(ORPHAN, subject);
                continue;
            };
            node.tenant_name.clone_from(&deployment.tenant);
            key_secrets.replace_paths(&mut node);
            if node.has_agent() && node.is_windows() {
                let reason = "Conclave has no agent for Windows, so operations on these hosts fail";
                self.report.add_problem(reason, deployment.describe("deployment"));
            }
            let key = node.agent_setting("key");
            if let Some(path) = key.and_then(agent_keys::as_path).filter(|_| node.has_agent()) {
                self.report
                    .add_problem(agent_keys::MISSING_FILE, format!("{path} for {subject}"));
            }
            let summary = NodeSummary {
                instances: 0,
                key_call: key.filter(|key| key.is_object()).cloned(),
            };
            let siblings = nodes.entry(deployment).or_default();
            node.position = i32::try_from(siblings.len()).unwrap_or(i32::MAX);
            if siblings.insert(node.id.clone(), summary).is_some() {
                return Err(invalid_object(subject, "its ID is used twice"));
            }
            self.write("nodes", &node)?;
        }
        Ok(nodes)
    }

    fn import_instances(&mut self, deployments: &Index, mut nodes: Nodes, key_secrets: &KeySecrets) -> Result<()> {
        let mut ids = HashSet::new();
        for row in self.spool.read::<ImportedInstance>("node_instances")? {
            let mut row = row?;
            let subject = describe_part("node instance", &row.id, &row.tenant_name, &row.deployment_id);
            let deployment = deployments.resolve(&row.tenant_name, &row.deployment_id, &mut row.deployment_tenant);
            let node = deployment
                .as_ref()
                .and_then(|key| nodes.get_mut(key)?.get_mut(&row.node_id));
            let Some((deployment, node)) = deployment.zip(node) else {
                self.report.add_problem(ORPHAN, subject);
                continue;
            };
            if !ids.insert(Key::new(&deployment.tenant, &row.id)) {
                return Err(invalid_object(subject, "its ID is used twice in the tenant"));
            }
            row.tenant_name.clone_from(&deployment.tenant);
            node.instances += 1;
            row.index.get_or_insert(node.instances);
            if let Some(Value::Object(agent)) = row.runtime_properties.get_mut("cloudify_agent") {
                agent.retain(|name, _| HOST_SETTINGS.contains(&name.as_str()));
                agent.insert("is_imported".into(), true.into());
                // Runtime properties override the node's, and their functions are not evaluated.
                let key = agent.get("key").cloned().unwrap_or_default();
                let call = key_secrets.call_for(&deployment.tenant, &key);
                if key.is_object() || (call.is_some() && call == node.key_call) {
                    agent.shift_remove("key");
                } else if let Some(path) = agent_keys::as_path(&key) {
                    self.report
                        .add_problem(agent_keys::MISSING_FILE, format!("{path} for {subject}"));
                }
                let reason = "Hosts need Conclave's agent: run `cfy agents install` after the restore";
                self.report.add_note(reason, deployment.describe("deployment"));
            }
            self.write("node_instances", &row)?;
        }
        Ok(())
    }

    pub(super) fn import_dependencies(&mut self, deployments: &Index) -> Result<()> {
        let mut ids = HashSet::new();
        for row in self.spool.read::<ImportedDependency>("inter_deployment_dependencies")? {
            let mut row = row?;
            let key = self.key("dependency", &row.owner, &row.dependency_creator)?;
            let source = row.source_deployment_id.as_deref();
            let has_source = deployments.resolve_optional(&key.tenant, source, &mut row.source_deployment_tenant);
            if !has_source && row.external_source.is_none() {
                self.report.add_problem(ORPHAN, key.describe("dependency"));
            } else if row.id.is_some_and(|id| !ids.insert(id)) {
                self.report.add_problem(DUPLICATE, key.describe("dependency"));
            } else {
                self.write("inter_deployment_dependencies", &row)?;
            }
        }
        Ok(())
    }

    pub(super) fn import_deployment_groups(&mut self, blueprints: &Index, deployments: &Index) -> Result<Index> {
        let mut groups = Index::default();
        let mut labels = self.read_labels("deployment_groups_labels")?;
        let member_rows = self
            .spool
            .read::<ImportedDeploymentMembership>("deployment_groups_deployments")?;
        let mut members = member_rows.collect::<Result<Vec<_>>>()?;
        for group in self.spool.read::<ImportedDeploymentGroup>("deployment_groups")? {
            let mut group = group?;
            let Some(key) = self.register(&mut groups, "deployment group", &group.owner, &group.id)? else {
                continue;
            };
            let blueprint = group.default_blueprint_id.as_deref();
            if !blueprints.resolve_optional(&key.tenant, blueprint, &mut group.default_blueprint_tenant) {
                self.report
                    .add_problem(BROKEN_REFERENCE, key.describe("the blueprint of deployment group"));
            }
            self.attach_labels(&mut labels, &key, &mut group.labels);
            self.write("deployment_groups", &group)?;
            for deployment_id in group.deployment_ids {
                members.push(ImportedDeploymentMembership {
                    tenant_name: key.tenant.clone(),
                    group: key.id.clone(),
                    deployment_id,
                    deployment_tenant: None,
                });
            }
        }
        let mut seen = HashSet::new();
        for mut row in members {
            let group = groups.find(&row.tenant_name, &row.group);
            let deployment = deployments.resolve(&row.tenant_name, &row.deployment_id, &mut row.deployment_tenant);
            let Some((group, deployment)) = group.zip(deployment) else {
                let noun = format!("member {} of deployment group", row.deployment_id);
                self.report
                    .add_problem(ORPHAN, Key::new(&row.tenant_name, &row.group).describe(&noun));
                continue;
            };
            if deployment.tenant != group.tenant {
                let reason = "A deployment leaves a group of another tenant, because Conclave's groups hold only \
                              their own tenant's deployments";
                let subject = format!("{} in {}", deployment.describe("deployment"), group.describe("group"));
                self.report.add_problem(reason, subject);
                continue;
            }
            row.tenant_name.clone_from(&group.tenant);
            if seen.insert((group, deployment)) {
                self.write("deployment_groups_deployments", &row)?;
            }
        }
        Ok(groups)
    }
}

/// Names an object that belongs to a deployment.
pub(super) fn describe_part(noun: &str, id: &str, tenant: &str, deployment: &str) -> String {
    format!("{noun} {id} of deployment {deployment} of tenant {tenant}")
}

impl ImportedNode {
    pub(super) fn agent_setting(&self, name: &str) -> Option<&Value> {
        let mut sections = agent_keys::AGENT_SECTIONS.into_iter();
        sections.find_map(|section| self.properties.get(section)?.get(name))
    }

    fn has_agent(&self) -> bool {
        let is_disabled = self.properties.get("install_agent") == Some(&Value::Bool(false));
        !is_disabled
            && self
                .agent_setting("install_method")
                .is_none_or(|method| method != "none")
    }

    fn is_windows(&self) -> bool {
        let family = self.properties.get("os_family").and_then(Value::as_str);
        family == Some("windows") || self.type_hierarchy.iter().any(|name| name.contains("Windows"))
    }
}
