//! What a blueprint that is uploaded may import: its own files, the built-in types, and what the manager holds for its tenant.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use conclave_blueprint::{
    FolderResolver, Import, PluginRecord, PluginRule, Resolver, StoredPlugin, Value as PlanValue,
};
use conclave_filesync::FileSync;
use conclave_store::{PluginRow, StoredBlueprint};
use tokio::runtime::Handle;

/// Before the path of a file in the resource tree.
const STORED: &str = "stored:";
/// Folders of the path that belong to one thing: `blueprints/<tenant>/<id>`. Nothing leads out of them.
const ROOT_DEPTH: usize = 3;

/// How long a blueprint may take to read. One of 50,000 templates takes two seconds.
const TIME: Duration = Duration::from_secs(60);

/// The resource tree, as far as a blueprint's imports need it.
pub(crate) trait Tree: Send {
    /// Whether there is a file at the path.
    fn has_file(&self, path: &str) -> bool;

    /// Its content.
    fn read(&self, path: &str) -> Result<Vec<u8>, String>;
}

/// The tree of this node. Its files may have to come from another one: it is read on threads that may wait.
pub(crate) struct ReplicatedTree {
    pub(crate) files: FileSync,
    pub(crate) runtime: Handle,
}

impl Tree for ReplicatedTree {
    fn has_file(&self, path: &str) -> bool {
        self.files.content_name(path).is_some()
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let content = self.runtime.block_on(self.files.read(path));
        content.map(|bytes| bytes.to_vec()).map_err(|error| error.to_string())
    }
}

/// Resolves the imports of one upload. What the tenant holds is looked up once, before the first import.
pub(crate) struct ManagerResolver<T> {
    upload: FolderResolver,
    tree: T,
    blueprints: HashMap<String, StoredBlueprint>,
    /// The tenant's own before global ones.
    plugins: Vec<PluginRow>,
    /// By package: what is asked of its version besides what the blueprint asks.
    constraints: HashMap<String, String>,
    begun: Instant,
}

impl<T: Tree> ManagerResolver<T> {
    /// For an upload that was unpacked to `root`. A blueprint of the tenant comes before a global one of the same id.
    pub(crate) fn new(root: &Path, tree: T, blueprints: Vec<StoredBlueprint>, tenant: &str) -> Self {
        let mut by_id: HashMap<String, StoredBlueprint> = HashMap::new();
        for blueprint in blueprints {
            if blueprint.tenant == tenant || !by_id.contains_key(&blueprint.id) {
                by_id.insert(blueprint.id.clone(), blueprint);
            }
        }
        Self {
            upload: FolderResolver::new(root),
            tree,
            blueprints: by_id,
            plugins: Vec::new(),
            constraints: HashMap::new(),
            begun: Instant::now(),
        }
    }

    /// With the uploaded plugins that the tenant may use.
    #[must_use]
    pub(crate) fn with_plugins(self, plugins: Vec<PluginRow>) -> Self {
        Self { plugins, ..self }
    }

    /// With what is asked of the versions of plugins, by package.
    #[must_use]
    pub(crate) fn with_constraints(self, constraints: HashMap<String, String>) -> Self {
        Self { constraints, ..self }
    }

    /// A file beside one of the tree, within the same blueprint.
    fn beside(&self, from: &str, path: &str) -> Option<String> {
        let mut parts: Vec<&str> = from.split('/').collect();
        parts.pop();
        for part in path.split('/') {
            match part {
                "" | "." => {}
                ".." if parts.len() > ROOT_DEPTH => drop(parts.pop()),
                ".." => return None,
                name => parts.push(name),
            }
        }
        let path = parts.join("/");
        self.tree.has_file(&path).then_some(path)
    }
}

impl<T: Tree> Resolver for ManagerResolver<T> {
    fn locate(&self, import: Import<'_>) -> Option<String> {
        match import {
            Import::Beside { from, path } if from.starts_with(STORED) => {
                let found = self.beside(from.strip_prefix(STORED)?, path)?;
                Some(format!("{STORED}{found}"))
            }
            other => self.upload.locate(other),
        }
    }

    fn read(&self, location: &str) -> Result<String, String> {
        match location.strip_prefix(STORED) {
            Some(path) => conclave_yaml::decode(self.tree.read(path)?).map_err(|error| error.to_string()),
            None => self.upload.read(location),
        }
    }

    fn has_script(&self, main: &str, path: &str) -> bool {
        match main.strip_prefix(STORED) {
            Some(main) => !path.is_empty() && !path.contains(['\n', '\0']) && self.beside(main, path).is_some(),
            None => self.upload.has_script(main, path),
        }
    }

    fn plugins(&self, package: &str) -> Vec<StoredPlugin> {
        let named = self.plugins.iter().filter(|plugin| plugin.package.name == package);
        let values =
            |values: &Option<serde_json::Value>| values.as_ref().map(PlanValue::from).unwrap_or(PlanValue::Null);
        named
            .map(|plugin| StoredPlugin {
                version: plugin.package.version.clone(),
                distribution: plugin.package.distribution.clone(),
                files: plugin
                    .yaml_files
                    .iter()
                    .map(|name| format!("{STORED}plugins/{}/{name}", plugin.id))
                    .collect(),
                record: Some(PluginRecord {
                    labels: values(&plugin.labels),
                    blueprint_labels: values(&plugin.blueprint_labels),
                    resource_tags: values(&plugin.resource_tags),
                }),
            })
            .collect()
    }

    fn plugin_rule(&self, package: &str) -> PluginRule {
        PluginRule {
            constraint: self.constraints.get(package).cloned(),
            ..PluginRule::default()
        }
    }

    fn blueprint(&self, id: &str) -> Option<String> {
        let found = self.blueprints.get(id)?;
        let root = format!("blueprints/{}/{id}/", found.tenant);
        let main = self.beside(&root, &found.main_file_name)?;
        Some(format!("{STORED}{main}"))
    }

    fn display_name(&self, location: &str) -> String {
        let stored = location.strip_prefix(STORED);
        let shown = stored.and_then(|path| path.splitn(ROOT_DEPTH, '/').last());
        shown.map_or_else(|| self.upload.display_name(location), str::to_owned)
    }

    fn time_over(&self) -> Option<Duration> {
        (self.begun.elapsed() > TIME).then_some(TIME)
    }
}

#[cfg(test)]
mod tests {
    use conclave_blueprint::parse;

    use super::*;

    impl Tree for HashMap<&'static str, &'static str> {
        fn has_file(&self, path: &str) -> bool {
            self.contains_key(path)
        }

        fn read(&self, path: &str) -> Result<Vec<u8>, String> {
            let content = self.get(path).ok_or_else(|| format!("{path} is not there"))?;
            Ok(content.as_bytes().to_vec())
        }
    }

    fn stored(tenant: &str, id: &str, main: &str) -> StoredBlueprint {
        StoredBlueprint {
            tenant: tenant.into(),
            id: id.into(),
            main_file_name: main.into(),
        }
    }

    const HEAD: &str = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml";

    fn resolver(root: &Path) -> ManagerResolver<HashMap<&'static str, &'static str>> {
        let tree = HashMap::from([
            (
                "blueprints/ours/soil/beds/main.yaml",
                "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml, ../parts.yaml]",
            ),
            (
                "blueprints/ours/soil/parts.yaml",
                "node_templates:\n  bed:\n    type: cloudify.nodes.Root\n    interfaces: {cloudify.interfaces.lifecycle: {create: dig.sh}}",
            ),
            ("blueprints/ours/soil/beds/dig.sh", "#!/bin/sh"),
            ("blueprints/ours/other/secret.yaml", "node_templates: {}"),
            ("blueprints/theirs/soil/beds/main.yaml", "inputs: {wrong: {}}"),
        ]);
        let blueprints = vec![
            stored("theirs", "soil", "beds/main.yaml"),
            stored("ours", "soil", "beds/main.yaml"),
        ];
        ManagerResolver::new(root, tree, blueprints, "ours")
    }

    #[test]
    fn a_stored_blueprint_is_imported_with_its_own_files() {
        let folder = tempfile::tempdir().unwrap();
        let main = format!("{HEAD}, s--blueprint:soil]\nnode_templates: {{plant: {{type: cloudify.nodes.Root}}}}");
        std::fs::write(folder.path().join("blueprint.yaml"), main).unwrap();
        let plan = parse("blueprint.yaml", &resolver(folder.path())).unwrap().to_json();
        let names: Vec<&str> = plan["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|node| node["name"].as_str())
            .collect();
        assert_eq!(names.len(), 2, "{names:?}");
        assert!(names.contains(&"plant") && names.contains(&"s--bed"), "{names:?}");
        assert_eq!(plan["imported_blueprints"], serde_json::json!(["soil"]));
        assert_eq!(plan["namespaces_mapping"], serde_json::json!({"s": "soil"}));
    }

    #[test]
    fn a_blueprint_that_takes_too_long_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("blueprint.yaml"), format!("{HEAD}]")).unwrap();
        let mut resolver = resolver(folder.path());
        assert!(parse("blueprint.yaml", &resolver).is_ok());
        resolver.begun = Instant::now().checked_sub(TIME * 2).unwrap();
        let refused = parse("blueprint.yaml", &resolver).unwrap_err().to_string();
        assert!(refused.contains("timed out after 60 s"), "{refused}");
    }

    #[test]
    fn an_uploaded_plugin_is_imported_by_its_package() {
        let folder = tempfile::tempdir().unwrap();
        let id = uuid::Uuid::from_u128(7);
        let path: &'static str = format!("plugins/{id}/plugin.yaml").leak();
        let declared =
            "plugins: {tool: {executor: central_deployment_agent, package_name: tools, package_version: '1.2'}}";
        let plugin = PluginRow {
            id,
            tenant: "ours".into(),
            visibility: conclave_store::Visibility::TENANT,
            title: "tools".into(),
            package: conclave_types::Package {
                name: "tools".into(),
                version: "1.2".into(),
                ..conclave_types::Package::default()
            },
            yaml_files: vec!["plugin.yaml".into()],
            labels: None,
            blueprint_labels: None,
            resource_tags: None,
        };
        let tree = HashMap::from([(path, declared)]);
        let resolver = ManagerResolver::new(folder.path(), tree, Vec::new(), "ours").with_plugins(vec![plugin]);
        let import = |wanted: &str| {
            let main = format!(
                "{HEAD}, 'plugin:tools?version={wanted}']\nnode_templates: {{a: {{type: cloudify.nodes.Root, interfaces: {{x: {{y: tool.run}}}}}}}}"
            );
            std::fs::write(folder.path().join("blueprint.yaml"), main).unwrap();
            parse("blueprint.yaml", &resolver).map(|plan| plan.to_json())
        };
        assert_eq!(
            import(">=1.0").unwrap()["nodes"][0]["plugins"][0]["package_version"],
            "1.2"
        );
        assert!(import(">=2.0").is_err());
    }

    #[test]
    fn nothing_leads_out_of_a_stored_blueprint_and_what_is_missing_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let resolver = resolver(folder.path());
        let main = resolver.blueprint("soil").unwrap();
        assert_eq!(resolver.display_name(&main), "soil/beds/main.yaml");
        let beside = |path| resolver.locate(Import::Beside { from: &main, path });
        assert!(beside("../parts.yaml").is_some());
        assert_eq!(beside("../../other/secret.yaml"), None);
        std::fs::write(
            folder.path().join("blueprint.yaml"),
            format!("{HEAD}, s--blueprint:sand]"),
        )
        .unwrap();
        let refused = parse("blueprint.yaml", &resolver).unwrap_err().to_string();
        assert!(refused.contains("blueprint import `sand` was not found"), "{refused}");
    }
}
