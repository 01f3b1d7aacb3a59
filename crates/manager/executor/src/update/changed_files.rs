//! Finds the nodes that name a file which differs in the new blueprint. This module does no I/O.
//!
//! A blueprint does not declare which of its values are paths, so every text that equals a path counts as one.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use conclave_blueprint::functions::{Call, FunctionName, call};
use conclave_blueprint::plan::{Node, Operations};
use conclave_blueprint::{Plan, Value as PlanValue};

use super::components::composition;

const SCRIPT_PLUGIN_MODULE: &str = "script_runner.tasks.";
/// The input of the script plugin that holds an operation's implementation, which is code and not a value to apply.
const SCRIPT_INPUT: &str = "script_path";

/// The digest of each file of a blueprint, by its path in that blueprint.
pub type FileDigests = BTreeMap<String, String>;

/// The paths of the files that two blueprints do not share, and of the directories that contain them.
#[derive(Debug, Clone, Default)]
pub struct ChangedFiles {
    paths: HashSet<String>,
    new_digests: FileDigests,
}

impl ChangedFiles {
    /// Compares two blueprints, whose digests must be of the same kind. A blueprint from a snapshot may have no files,
    /// and then nothing counts as changed.
    #[must_use]
    pub fn between(old: &FileDigests, new: &FileDigests) -> Self {
        let mut paths = HashSet::new();
        let new_digests = new.clone();
        if old.is_empty() || new.is_empty() {
            return Self { paths, new_digests };
        }
        for path in old.keys().chain(new.keys()) {
            if old.get(path) != new.get(path) {
                let directories = path.match_indices('/').map(|(end, _)| &path[..end]);
                paths.extend(directories.map(str::to_owned));
                paths.insert(path.clone());
            }
        }
        Self { paths, new_digests }
    }

    /// Returns the new blueprint's files. There are none if the deployment keeps its blueprint.
    pub(super) fn new_digests(&self) -> &FileDigests {
        &self.new_digests
    }

    /// Returns the files of the new blueprint that the old one lacks or has with other contents.
    pub(super) fn new_or_changed(&self) -> Vec<&String> {
        Vec::from_iter(self.new_digests.keys().filter(|path| self.paths.contains(*path)))
    }

    /// Returns the changed paths that each node names. `plan` is the deployment's new plan.
    pub(super) fn by_node(&self, plan: &Plan) -> BTreeMap<String, BTreeSet<String>> {
        let mut by_node = BTreeMap::new();
        if self.paths.is_empty() {
            return by_node;
        }
        let nodes: HashMap<&str, &Node> = plan.nodes.iter().map(|node| (&*node.name, node)).collect();
        // A component compares its blueprint itself, in every update.
        for node in plan.nodes.iter().filter(|node| composition(node).is_none()) {
            let texts = TextSearch::new(plan, &nodes).texts_of(node);
            let paths = BTreeSet::from_iter(texts.into_iter().filter_map(|text| self.named_by(text)));
            if !paths.is_empty() {
                by_node.insert(node.name.to_string(), paths);
            }
        }
        by_node
    }

    fn named_by(&self, text: &str) -> Option<String> {
        // An absolute path names a file on a host.
        if text.starts_with('/') {
            return None;
        }
        let parts = text.split('/').filter(|part| !["", "."].contains(part));
        let path = Vec::from_iter(parts).join("/");
        self.paths.contains(&path).then_some(path)
    }
}

/// Adds the names that files have relative to the main blueprint file, because operations also find them there.
pub(super) fn with_relative_paths(mut files: FileDigests, main_file_name: &str) -> FileDigests {
    let Some((directory, _)) = main_file_name.rsplit_once('/') else {
        return files;
    };
    let prefix = format!("{directory}/");
    for (path, digest) in files.clone() {
        if let Some(relative) = path.strip_prefix(&prefix) {
            files.entry(relative.to_owned()).or_insert(digest);
        }
    }
    files
}

/// The nodes that `SELF`, `SOURCE` and `TARGET` stand for in a value.
#[derive(Clone, Copy)]
struct Scope<'p> {
    node: &'p str,
    target: Option<&'p str>,
}

/// Collects the texts that a node's operations can receive, including those that functions read at run time.
struct TextSearch<'p> {
    plan: &'p Plan,
    nodes: &'p HashMap<&'p str, &'p Node>,
    unvisited: Vec<(Scope<'p>, &'p PlanValue)>,
    /// The addresses of the values that calls have led to. References can form a cycle.
    referenced: HashSet<*const PlanValue>,
}

impl<'p> TextSearch<'p> {
    fn new(plan: &'p Plan, nodes: &'p HashMap<&'p str, &'p Node>) -> Self {
        Self {
            plan,
            nodes,
            unvisited: Vec::new(),
            referenced: HashSet::new(),
        }
    }

    fn texts_of(mut self, node: &'p Node) -> Vec<&'p str> {
        self.add_node(node);
        let mut texts = Vec::new();
        while let Some((scope, value)) = self.unvisited.pop() {
            match (call(value), value) {
                (Some(found), _) => self.add_call(scope, found),
                (None, PlanValue::List(items)) => self.add_values(scope, items.iter()),
                (None, PlanValue::Map(entries)) => self.add_values(scope, entries.values()),
                (None, _) => texts.extend(value.as_str()),
            }
        }
        texts
    }

    fn add_values(&mut self, scope: Scope<'p>, values: impl Iterator<Item = &'p PlanValue>) {
        self.unvisited.extend(values.map(|value| (scope, value)));
    }

    fn add_node(&mut self, node: &'p Node) {
        let own = Scope {
            node: &node.name,
            target: None,
        };
        self.add_values(own, node.properties.values());
        self.add_operations(own, &node.operations);
        for relationship in &node.relationships {
            let target = Some(&*relationship.target_id);
            let scope = Scope { target, ..own };
            self.add_values(scope, relationship.properties.values());
            self.add_operations(scope, &relationship.source_operations);
            self.add_operations(scope, &relationship.target_operations);
        }
    }

    fn add_operations(&mut self, scope: Scope<'p>, operations: &'p Operations) {
        for (_, operation) in operations.iter() {
            let is_script = operation.operation.starts_with(SCRIPT_PLUGIN_MODULE);
            for (name, value) in operation.inputs.iter() {
                if !(is_script && &**name == SCRIPT_INPUT) {
                    self.unvisited.push((scope, value));
                }
            }
        }
    }

    fn add_call(&mut self, scope: Scope<'p>, found: Call<'p>) {
        let single = std::slice::from_ref(found.argument);
        let arguments = found.argument.as_list().unwrap_or(single);
        let source = match found.name {
            FunctionName::GetInput => self.input(arguments).map(|value| (scope, value)),
            // An attribute is the node's property unless the instance has a runtime property of that name.
            FunctionName::GetProperty | FunctionName::GetAttribute => self.property(scope, arguments),
            // A part of a path that is completed at run time can name its directory.
            FunctionName::Concat | FunctionName::Merge => return self.add_values(scope, arguments.iter()),
            _ => None,
        };
        if let Some((scope, value)) = source
            && self.referenced.insert(std::ptr::from_ref(value))
        {
            self.unvisited.push((scope, value));
        }
    }

    fn input(&self, arguments: &[PlanValue]) -> Option<&'p PlanValue> {
        let (name, path) = arguments.split_first()?;
        Some(descend(self.plan.inputs.get(name.as_str()?)?, path))
    }

    fn property(&self, scope: Scope<'p>, arguments: &'p [PlanValue]) -> Option<(Scope<'p>, &'p PlanValue)> {
        let [node, name, path @ ..] = arguments else {
            return None;
        };
        let node = match node.as_str()? {
            "SELF" | "SOURCE" => scope.node,
            "TARGET" => scope.target?,
            other => other,
        };
        let declaration: &'p Node = self.nodes.get(node)?;
        let value = declaration.properties.get(name.as_str()?)?;
        Some((Scope { node, target: None }, descend(value, path)))
    }
}

/// Follows a path as far as it is known before run time.
fn descend<'p>(mut value: &'p PlanValue, path: &[PlanValue]) -> &'p PlanValue {
    for key in path {
        let index = key.as_i64().and_then(|index| usize::try_from(index).ok());
        let child = match (key.as_str(), index) {
            (Some(name), _) => value.get(name),
            (_, Some(index)) => value.as_list().and_then(|items| items.get(index)),
            _ => None,
        };
        let Some(child) = child else { break };
        value = child;
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(entries: &[(&str, &str)]) -> FileDigests {
        let owned = entries.iter().map(|(path, digest)| ((*path).into(), (*digest).into()));
        owned.collect()
    }

    #[test]
    fn a_text_names_a_changed_file_or_a_directory_above_it() {
        let old = files(&[("tf/net/main.tf", "1"), ("same/a", "1"), ("gone", "1")]);
        let new = files(&[("tf/net/main.tf", "2"), ("same/a", "1"), ("roles/new", "1")]);
        let changed = ChangedFiles::between(&old, &new);
        for text in ["tf/net/main.tf", "./tf//net/", "tf", "gone", "roles"] {
            assert!(changed.named_by(text).is_some(), "{text}");
        }
        for text in ["same", "same/a", "main.tf", "t", "/tf", ".", ""] {
            assert_eq!(changed.named_by(text), None, "{text}");
        }
        assert_eq!(ChangedFiles::between(&files(&[]), &new).named_by("tf"), None);
    }

    #[test]
    fn a_path_can_be_relative_to_the_main_file() {
        let version = |digest| with_relative_paths(files(&[("app/site.yaml", digest)]), "app/blueprint.yaml");
        let changed = ChangedFiles::between(&version("1"), &version("2"));
        assert!(changed.named_by("site.yaml").is_some() && changed.named_by("app/site.yaml").is_some());
    }
}
