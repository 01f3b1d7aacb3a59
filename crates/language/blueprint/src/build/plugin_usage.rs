//! Determines which plugins the nodes use and where they must be installed (docs/reference/language.md#plugins).

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasherDefault;
use std::sync::Arc;

use conclave_yaml::SharedStr;

use super::context::Context;
use super::resolve::Plugins;
use super::template_relationships::NodeIndex;
use super::types::entry_position;
use crate::BlueprintError;
use crate::missing_plugins::Definition;
use crate::plan::{Node, Operations, Plugin, PluginList};

const CENTRAL: &str = "central_deployment_agent";
const HOST_AGENT: &str = "host_agent";

type FastMap<K, V> = HashMap<K, V, BuildHasherDefault<rustc_hash::FxHasher>>;
/// A plugin's name and its executor.
type PluginUse = (SharedStr, SharedStr);

/// A cache of plugin lists, so that equal lists are built only once.
struct PluginListCache<'p> {
    plugins: &'p Plugins<'p>,
    by_uses: FastMap<Vec<PluginUse>, PluginList>,
    /// Keyed by the address of the shared operations.
    by_operations: FastMap<usize, Arc<Vec<PluginUse>>>,
}

impl PluginListCache<'_> {
    /// Returns the plugins that the operations use. The operations must outlive this cache, because it is keyed by
    /// their address.
    fn uses(&mut self, operations: &Operations) -> Arc<Vec<PluginUse>> {
        if operations.is_empty() {
            return Arc::default();
        }
        let build = || {
            let mut uses: Vec<PluginUse> = operations
                .iter()
                .filter(|(_, operation)| !operation.plugin.is_empty())
                .map(|(_, operation)| {
                    (
                        operation.plugin.clone(),
                        operation.executor.as_str().unwrap_or_default().into(),
                    )
                })
                .collect();
            uses.sort_unstable();
            uses.dedup();
            Arc::new(uses)
        };
        self.by_operations
            .entry(operations.address())
            .or_insert_with(build)
            .clone()
    }

    fn list(&mut self, uses: Vec<PluginUse>) -> PluginList {
        let plugins = self.plugins;
        let build = |uses: &Vec<PluginUse>| {
            let plugin = |(name, executor): &PluginUse| {
                let mut fields = plugins.get(name)?.0.clone();
                fields.insert("executor", executor);
                Some(Plugin(fields))
            };
            Arc::new(uses.iter().filter_map(plugin).collect())
        };
        if let Some(known) = self.by_uses.get(&uses) {
            return known.clone();
        }
        let list: PluginList = build(&uses);
        self.by_uses.insert(uses, list.clone());
        list
    }
}

/// Sets the plugin lists of all nodes.
pub(super) fn set_plugins(
    context: &mut Context<'_>,
    nodes: &mut [Node],
    targets: &NodeIndex,
    is_host: &[bool],
    plugins: &Plugins<'_>,
) {
    let mut lists = PluginListCache {
        plugins,
        by_uses: FastMap::default(),
        by_operations: FastMap::default(),
    };
    let mut uses: Vec<Vec<PluginUse>> = nodes
        .iter()
        .map(|node| (*lists.uses(&node.operations)).clone())
        .collect();
    for (index, node) in nodes.iter().enumerate() {
        for relationship in &node.relationships {
            uses[index].extend(lists.uses(&relationship.source_operations).iter().cloned());
            if let Some(target) = targets.get(&relationship.target_id) {
                let incoming = lists.uses(&relationship.target_operations);
                for plugin_use in incoming.iter() {
                    if !uses[target].contains(plugin_use) {
                        uses[target].push(plugin_use.clone());
                    }
                }
            }
        }
    }
    let mut on_hosts: FastMap<SharedStr, BTreeMap<SharedStr, PluginUse>> = FastMap::default();
    for (node, mut uses) in nodes.iter_mut().zip(uses) {
        uses.sort_unstable();
        uses.dedup();
        let central = uses
            .iter()
            .filter(|(_, executor)| &**executor == CENTRAL)
            .cloned()
            .collect();
        node.deployment_plugins_to_install = lists.list(central);
        for plugin_use in uses.iter().filter(|(_, executor)| &**executor == HOST_AGENT) {
            match &node.host_id {
                Some(host) => {
                    on_hosts
                        .entry(host.clone())
                        .or_default()
                        .insert(plugin_use.0.clone(), plugin_use.clone());
                }
                None => report_missing_host(context, &node.name, &plugin_use.0),
            }
        }
        node.plugins = lists.list(uses);
    }
    for (node, _) in nodes.iter_mut().zip(is_host).filter(|(_, is_host)| **is_host) {
        let uses = on_hosts.remove(&node.name).unwrap_or_default().into_values().collect();
        node.plugins_to_install = Some(lists.list(uses));
    }
}

fn report_missing_host(context: &mut Context<'_>, node: &str, plugin: &str) {
    // The types of a missing plugin may be hosts, or may place the node in one.
    let missing = &context.report.missing_plugins;
    if missing.has_assumed(Definition::NodeType) || missing.has_assumed(Definition::RelationshipType) {
        return;
    }
    let message = format!(
        "node '{node}' has no relationship which makes it contained within a host and it has a plugin '{plugin}' with \
         '{HOST_AGENT}' as an executor. These types of plugins must be installed on a host"
    );
    let position = entry_position(context, "node_templates", node);
    context.fail(
        BlueprintError::logic(24, message, format!("node_templates.{node}")),
        position,
    );
}

/// The plugins of the entire plan.
pub(super) struct PlanPlugins {
    pub(super) deployment: PluginList,
    pub(super) host_agent: PluginList,
}

/// Collects the plugins of all nodes, one per name.
pub(super) fn plan_plugins(nodes: &[Node]) -> PlanPlugins {
    let mut deployment: BTreeMap<String, Plugin> = BTreeMap::new();
    let mut host_agent: BTreeMap<String, Plugin> = BTreeMap::new();
    let mut last: Option<&PluginList> = None;
    for node in nodes {
        // Consecutive nodes often share the same list.
        if !last.is_some_and(|last| Arc::ptr_eq(last, &node.deployment_plugins_to_install)) {
            add_missing(&mut deployment, &node.deployment_plugins_to_install);
        }
        last = Some(&node.deployment_plugins_to_install);
        if let Some(plugins) = &node.plugins_to_install {
            add_missing(&mut host_agent, plugins);
        }
    }
    let list = |plugins: BTreeMap<String, Plugin>| Arc::new(plugins.into_values().collect());
    PlanPlugins {
        deployment: list(deployment),
        host_agent: list(host_agent),
    }
}

fn add_missing(into: &mut BTreeMap<String, Plugin>, plugins: &PluginList) {
    for plugin in plugins.iter() {
        if !into.contains_key(plugin.name()) {
            into.insert(plugin.name().to_owned(), plugin.clone());
        }
    }
}
