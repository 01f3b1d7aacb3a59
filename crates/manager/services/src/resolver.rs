//! Resolves the imports of an uploaded blueprint. It may import its own files, the built-in types, URLs, and the
//! blueprints and plugins that are available to its tenant.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use conclave_blueprint::{
    DirectoryResolver, Import, PluginMetadata, PluginVersionRule, Resolver, StoredPlugin, Value as PlanValue,
};
use conclave_net::resolve_url;
use conclave_store::{PluginRow, StoredBlueprint};
use conclave_types::{Package, SecretUrl};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::Result;
use crate::url_imports::{copy_path, is_http_url, redirect_path};

/// Prefix that marks a location as a path in the resource tree.
const STORED_PREFIX: &str = "stored:";
/// Prefix of the location of a [`UrlImport`].
const URL_PREFIX: &str = "url:";
/// Number of path components in a blueprint's root, `blueprints/<tenant>/<id>`. A relative import cannot escape this
/// root.
const ROOT_DEPTH: usize = 3;

/// Timeout for parsing a blueprint. A blueprint with 50,000 templates takes two seconds.
const PARSE_TIMEOUT: Duration = Duration::from_secs(60);

/// What imports need from the manager.
pub(crate) trait ImportSource {
    /// Returns whether a file exists at `path` in the resource tree.
    fn has_file(&self, path: &str) -> bool;

    /// Returns the content of a file in the resource tree.
    fn read(&self, path: &str) -> Result<String, String>;

    /// Notes that an imported URL has no copy, and returns the reason.
    fn url_is_missing(&self, url: &str) -> String;

    /// Returns whether this upload has tried to download a URL without success.
    fn download_has_failed(&self, url: &str) -> bool;

    /// Notes that no uploaded plugin satisfies an import.
    fn plugin_is_missing(&self, package: &str, accepts: &dyn Fn(&str) -> bool);
}

/// A URL as one blueprint imports it. Each blueprint has its own copy of the file.
#[derive(Clone, Copy)]
struct UrlImport<'a> {
    /// The root of the stored blueprint, with a final slash. It is empty for the upload.
    root: &'a str,
    url: &'a str,
}

impl<'a> UrlImport<'a> {
    fn from_location(location: &'a str) -> Option<Self> {
        let (root, url) = location.strip_prefix(URL_PREFIX)?.split_once('|')?;
        Some(Self { root, url })
    }

    fn location(self) -> String {
        format!("{URL_PREFIX}{}|{}", self.root, self.url)
    }
}

/// What the parser needs to know about an uploaded plugin.
#[derive(Serialize, Deserialize)]
pub(crate) struct ImportablePlugin {
    id: Uuid,
    package: Package,
    yaml_files: Vec<String>,
    labels: Option<Value>,
    blueprint_labels: Option<Value>,
    resource_tags: Option<Value>,
}

impl From<PluginRow> for ImportablePlugin {
    fn from(row: PluginRow) -> Self {
        Self {
            id: row.id,
            package: row.package,
            yaml_files: row.yaml_files,
            labels: row.labels,
            blueprint_labels: row.blueprint_labels,
            resource_tags: row.resource_tags,
        }
    }
}

/// Resolves the imports of one upload. The tenant's blueprints and plugins are loaded once, before the first import.
pub(crate) struct ManagerResolver<T> {
    upload: DirectoryResolver,
    tree: T,
    blueprints: HashMap<String, StoredBlueprint>,
    /// The available plugins, with the tenant's own before global ones.
    plugins: Vec<ImportablePlugin>,
    /// Version constraints by package name, in addition to those in the blueprint.
    constraints: HashMap<String, String>,
    /// The roots of the stored blueprints that have been opened. They hold the copies of their own imports by URL.
    opened_roots: RefCell<Vec<String>>,
    started_at: Instant,
}

impl<T: ImportSource> ManagerResolver<T> {
    /// Creates a resolver for an upload that was unpacked to `root`. The tenant's own blueprint takes precedence over a
    /// global one with the same ID.
    pub(crate) fn new(root: &Path, tree: T, blueprints: Vec<StoredBlueprint>, tenant: &str) -> Self {
        let mut by_id: HashMap<String, StoredBlueprint> = HashMap::new();
        for blueprint in blueprints {
            if blueprint.tenant == tenant || !by_id.contains_key(blueprint.id.as_str()) {
                by_id.insert(blueprint.id.to_string(), blueprint);
            }
        }
        Self {
            upload: DirectoryResolver::new(root),
            tree,
            blueprints: by_id,
            plugins: Vec::new(),
            constraints: HashMap::new(),
            opened_roots: RefCell::default(),
            started_at: Instant::now(),
        }
    }

    /// Sets the uploaded plugins that the tenant may use.
    #[must_use]
    pub(crate) fn with_plugins(self, plugins: Vec<ImportablePlugin>) -> Self {
        Self { plugins, ..self }
    }

    /// Returns the location of a file below the root of a stored blueprint, or in the upload if `root` is empty.
    fn locate_below(&self, root: &str, path: &str) -> Option<String> {
        if root.is_empty() {
            return self.upload.locate(Import::Relative { from: "", path });
        }
        let found = self.resolve_relative(root, path)?;
        Some(format!("{STORED_PREFIX}{found}"))
    }

    /// Returns the root that has the copy of an import, and the copy's location.
    fn copy_of(&self, import: UrlImport<'_>) -> Option<(String, String)> {
        let mut roots = vec![import.root.to_owned()];
        // A stored blueprint has no copy of its own if a newer plugin has added the import, or if version 0.4 used the
        // copy of another blueprint.
        if !import.root.is_empty() {
            roots.extend(self.opened_roots.borrow().iter().cloned());
            roots.push(String::new());
        }
        let path = copy_path(import.url);
        roots.into_iter().find_map(|root| {
            let location = self.locate_below(&root, &path)?;
            Some((root, location))
        })
    }

    /// Returns the URL that an import was redirected to.
    fn redirect_of(&self, import: UrlImport<'_>) -> Option<SecretUrl> {
        let (root, _) = self.copy_of(import)?;
        let location = self.locate_below(&root, &redirect_path(import.url))?;
        self.read(&location).ok().map(SecretUrl::from)
    }

    /// Resolves a path against the final URL of the importing file. If the file is not there, the path is resolved
    /// against the URL as written, because some servers redirect each file to an unrelated address.
    fn locate_beside(&self, parent: UrlImport<'_>, path: &str) -> Option<String> {
        let root = parent.root;
        let may_exist = |url: &SecretUrl| {
            let url = url.expose();
            let may_be_downloaded = root.is_empty() && !self.tree.download_has_failed(url);
            may_be_downloaded || self.copy_of(UrlImport { root, url }).is_some()
        };
        let redirected = self.redirect_of(parent).and_then(|base| resolve_url(&base, path));
        let resolved = redirected
            .filter(may_exist)
            .or_else(|| resolve_url(&parent.url.into(), path))?;
        let url = resolved.expose();
        resolved.is_http().then(|| UrlImport { root, url }.location())
    }

    /// Sets additional plugin version constraints, keyed by package name.
    #[must_use]
    pub(crate) fn with_constraints(self, constraints: HashMap<String, String>) -> Self {
        Self { constraints, ..self }
    }

    /// Resolves `path` relative to the stored file `from`. Returns `None` if the file does not exist or is outside that
    /// blueprint.
    fn resolve_relative(&self, from: &str, path: &str) -> Option<String> {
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

impl<T: ImportSource> Resolver for ManagerResolver<T> {
    fn locate(&self, import: Import<'_>) -> Option<String> {
        match import {
            Import::Relative { from, path } if from.starts_with(STORED_PREFIX) => {
                let found = self.resolve_relative(from.strip_prefix(STORED_PREFIX)?, path)?;
                Some(format!("{STORED_PREFIX}{found}"))
            }
            Import::Relative { from, path } if from.starts_with(URL_PREFIX) => {
                let is_built_in = self.upload.locate(Import::Resource(path)).is_some();
                let parent = UrlImport::from_location(from).filter(|_| !is_built_in)?;
                self.locate_beside(parent, path)
            }
            other => self.upload.locate(other),
        }
    }

    fn locate_url(&self, url: &str, main: &str) -> Option<String> {
        let stored_main = main.strip_prefix(STORED_PREFIX).unwrap_or_default();
        let root: String = stored_main.split_inclusive('/').take(ROOT_DEPTH).collect();
        let import = UrlImport { root: &root, url };
        let built_in = self.upload.locate(Import::Url(url));
        built_in.or_else(|| is_http_url(url).then(|| import.location()))
    }

    fn read(&self, location: &str) -> Result<String, String> {
        if let Some(import) = UrlImport::from_location(location) {
            let (_, copy) = self
                .copy_of(import)
                .ok_or_else(|| self.tree.url_is_missing(import.url))?;
            return self.read(&copy);
        }
        match location.strip_prefix(STORED_PREFIX) {
            Some(path) => self.tree.read(path),
            None => self.upload.read(location),
        }
    }

    fn has_script(&self, main: &str, path: &str) -> bool {
        match main.strip_prefix(STORED_PREFIX) {
            Some(main) => {
                !path.is_empty() && !path.contains(['\n', '\0']) && self.resolve_relative(main, path).is_some()
            }
            None => self.upload.has_script(main, path),
        }
    }

    fn plugins(&self, package: &str) -> Vec<StoredPlugin> {
        let matching = self.plugins.iter().filter(|plugin| plugin.package.name == package);
        let values = |values: &Option<Value>| values.as_ref().map(PlanValue::from).unwrap_or(PlanValue::Null);
        matching
            .map(|plugin| StoredPlugin {
                version: plugin.package.version.clone(),
                distribution: plugin.package.distribution.clone(),
                files: plugin
                    .yaml_files
                    .iter()
                    .map(|name| format!("{STORED_PREFIX}plugins/{}/{name}", plugin.id))
                    .collect(),
                metadata: Some(PluginMetadata {
                    labels: values(&plugin.labels),
                    blueprint_labels: values(&plugin.blueprint_labels),
                    resource_tags: values(&plugin.resource_tags),
                }),
            })
            .collect()
    }

    fn plugin_is_missing(&self, package: &str, accepts: &dyn Fn(&str) -> bool) {
        self.tree.plugin_is_missing(package, accepts);
    }

    fn plugin_rule(&self, package: &str) -> PluginVersionRule {
        PluginVersionRule {
            constraint: self.constraints.get(package).cloned(),
            ..PluginVersionRule::default()
        }
    }

    fn blueprint(&self, id: &str) -> Option<String> {
        let found = self.blueprints.get(id)?;
        let root = format!("blueprints/{}/{id}/", found.tenant);
        let main = self.resolve_relative(&root, &found.main_file_name)?;
        self.opened_roots.borrow_mut().push(root);
        Some(format!("{STORED_PREFIX}{main}"))
    }

    fn is_own_file(&self, location: &str) -> bool {
        !location.starts_with(STORED_PREFIX) && !location.starts_with(URL_PREFIX) && self.upload.is_own_file(location)
    }

    fn display_name(&self, location: &str) -> String {
        if let Some(import) = UrlImport::from_location(location) {
            return SecretUrl::from(import.url).origin_and_path();
        }
        let stored = location.strip_prefix(STORED_PREFIX);
        let short_name = stored.and_then(|path| path.splitn(ROOT_DEPTH, '/').last());
        short_name.map_or_else(|| self.upload.display_name(location), str::to_owned)
    }

    fn expired_timeout(&self) -> Option<Duration> {
        (self.started_at.elapsed() > PARSE_TIMEOUT).then_some(PARSE_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use conclave_blueprint::parse;

    use super::*;

    impl ImportSource for HashMap<&'static str, &'static str> {
        fn has_file(&self, path: &str) -> bool {
            self.contains_key(path)
        }

        fn read(&self, path: &str) -> Result<String, String> {
            let content = self.get(path).ok_or_else(|| format!("{path} is not there"))?;
            Ok((*content).to_owned())
        }

        fn url_is_missing(&self, _: &str) -> String {
            "it has no copy".into()
        }

        fn download_has_failed(&self, _: &str) -> bool {
            false
        }

        fn plugin_is_missing(&self, _: &str, _: &dyn Fn(&str) -> bool) {}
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
                "node_templates:\n  bed:\n    type: cloudify.nodes.Root\n    \
                 interfaces: {cloudify.interfaces.lifecycle: {create: dig.sh}}",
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
    fn imports_stored_blueprint_with_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let main = format!("{HEAD}, s--blueprint:soil]\nnode_templates: {{plant: {{type: cloudify.nodes.Root}}}}");
        std::fs::write(dir.path().join("blueprint.yaml"), main).unwrap();
        let plan = parse("blueprint.yaml", &resolver(dir.path())).unwrap().to_json();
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
    fn parsing_times_out() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("blueprint.yaml"), format!("{HEAD}]")).unwrap();
        let mut resolver = resolver(dir.path());
        assert!(parse("blueprint.yaml", &resolver).is_ok());
        resolver.started_at = Instant::now().checked_sub(PARSE_TIMEOUT * 2).unwrap();
        let error = parse("blueprint.yaml", &resolver).unwrap_err().to_string();
        assert!(error.contains("timed out after 60 s"), "{error}");
    }

    #[test]
    fn imports_uploaded_plugin_by_package_name() {
        let dir = tempfile::tempdir().unwrap();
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
        let resolver = ManagerResolver::new(dir.path(), tree, Vec::new(), "ours").with_plugins(vec![plugin.into()]);
        let import = |version: &str| {
            let main = format!(
                "{HEAD}, 'plugin:tools?version={version}']\n\
                 node_templates: {{a: {{type: cloudify.nodes.Root, interfaces: {{x: {{y: tool.run}}}}}}}}"
            );
            std::fs::write(dir.path().join("blueprint.yaml"), main).unwrap();
            parse("blueprint.yaml", &resolver).map(|plan| plan.to_json())
        };
        assert_eq!(
            import(">=1.0").unwrap()["nodes"][0]["plugins"][0]["package_version"],
            "1.2"
        );
        assert!(import(">=2.0").is_err());
    }

    #[test]
    fn rejects_import_outside_stored_blueprint_and_reports_missing_blueprint() {
        let dir = tempfile::tempdir().unwrap();
        let resolver = resolver(dir.path());
        let main = resolver.blueprint("soil").unwrap();
        assert_eq!(resolver.display_name(&main), "soil/beds/main.yaml");
        let locate = |path| resolver.locate(Import::Relative { from: &main, path });
        assert!(locate("../parts.yaml").is_some());
        assert_eq!(locate("../../other/secret.yaml"), None);
        std::fs::write(dir.path().join("blueprint.yaml"), format!("{HEAD}, s--blueprint:sand]")).unwrap();
        let error = parse("blueprint.yaml", &resolver).unwrap_err().to_string();
        assert!(error.contains("blueprint import `sand` was not found"), "{error}");
    }
}
