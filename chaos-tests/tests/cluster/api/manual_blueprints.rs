//! Uploads every blueprint in the manual: the directories of `docs/examples`, and the YAML blocks of all pages.
//!
//! A complete blueprint is uploaded as it is written. An excerpt is put into a blueprint that has only the built-in
//! types and some plain nodes, so it must declare every plugin and type that it uses.

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use conclave_archive::pack_tar_gz;
use conclave_chaos_tests::{Api, TestCluster, package_dir, serve_directory, upload};
use conclave_yaml::to_json;
use serde_json::{Map, Value, json};

/// The plugins that the guides tell the reader to upload, with their versions and files in `CONCLAVE_CORPUS`.
const PLUGINS: [(&str, &str, &str); 5] = [
    ("cloudify-ansible-plugin", "3.1.6", "plugin.yaml"),
    ("cloudify-aws-plugin", "3.1.7", "plugin_1_5.yaml"),
    ("cloudify-helm-plugin", "0.4.12", "plugin_1_5.yaml"),
    ("cloudify-kubernetes-plugin", "2.13.32", "plugin_1_5.yaml"),
    ("cloudify-terraform-plugin", "0.20.2", "plugin_1_4.yaml"),
];
const SURROUNDINGS: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
node_templates:
  host: {type: cloudify.nodes.Compute}
  web: {type: cloudify.nodes.WebServer}
  db: {type: cloudify.nodes.Database}
";

pub(super) fn docs_dir() -> PathBuf {
    package_dir().join("../docs")
}

pub(super) fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files
}

pub(super) struct CodeBlock {
    pub(super) line: usize,
    pub(super) language: String,
    pub(super) text: String,
}

pub(super) fn code_blocks(page: &str) -> Vec<CodeBlock> {
    let mut blocks = Vec::new();
    let mut lines = page.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        let Some(language) = line.trim().strip_prefix("```") else {
            continue;
        };
        let mut text = String::new();
        for (_, line) in lines.by_ref().take_while(|(_, line)| line.trim() != "```") {
            text.push_str(line);
            text.push('\n');
        }
        blocks.push(CodeBlock {
            line: index + 1,
            language: language.to_owned(),
            text,
        });
    }
    blocks
}

/// Returns the code blocks that are marked as YAML or name a DSL version, each with its line number.
fn yaml_blocks(page: &str) -> Vec<(usize, String)> {
    let mut blocks = Vec::new();
    for block in code_blocks(page) {
        let is_marked = ["yaml", "yml"].contains(&block.language.as_str()) && !block.text.starts_with("#cloud-config");
        if is_marked || block.text.contains("tosca_definitions_version:") {
            blocks.push((block.line, block.text));
        }
    }
    blocks
}

/// Returns whether a top-level key belongs to a node's configuration or to its file of hooks.
fn is_configuration_key(key: &str) -> bool {
    let reference = read_to_string(docs_dir().join("reference/configuration.md")).unwrap();
    let is_listed = reference.contains(&format!("\n| `{key}.")) || reference.contains(&format!("\n| `{key}`"));
    is_listed || key == "hooks"
}

fn merge(target: &mut Value, addition: Value) {
    match addition {
        Value::Object(fields) if target.is_object() => {
            for (key, value) in fields {
                merge(&mut target[key], value);
            }
        }
        other => *target = other,
    }
}

/// Returns the blueprint for a block, or `None` if the block is configuration. A block of an unknown kind counts as
/// sections of a blueprint, so its upload fails.
fn blueprint_of(text: &str) -> Option<String> {
    let excerpt = to_json(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let fields = excerpt
        .as_object()
        .unwrap_or_else(|| panic!("this is not a mapping: {text}"));
    if fields.contains_key("tosca_definitions_version") {
        return Some(text.to_owned());
    }
    let all_values_have = |key: &str| fields.values().all(|value| value.get(key).is_some());
    let mut blueprint = to_json(SURROUNDINGS).unwrap();
    let path = if all_values_have("type") {
        "node_templates"
    } else if all_values_have("implementation") {
        "node_templates/host/interfaces/cloudify.interfaces.lifecycle"
    } else if all_values_have("get_secret") {
        "outputs/excerpt/value"
    } else if fields.contains_key("agent_config") {
        "node_templates/host/properties"
    } else if fields.contains_key("backend") {
        let example = read_to_string(docs_dir().join("examples/terraform/blueprint.yaml")).unwrap();
        blueprint = to_json(&example).unwrap();
        "node_templates/module/properties/resource_config"
    } else if fields.keys().all(|key| is_configuration_key(key)) {
        return None;
    } else {
        ""
    };
    let place = path
        .split_terminator('/')
        .fold(&mut blueprint, |parent, key| &mut parent[key]);
    merge(place, excerpt);
    Some(format!("{blueprint:#}"))
}

/// Uploads a plugin's declaration with a wagon that has no code.
async fn upload_plugin(api: &Api, name: &str, version: &str, corpus_file: &str) {
    let corpus = std::env::var_os("CONCLAVE_CORPUS").map(PathBuf::from);
    let original = corpus.map(|corpus| corpus.join(format!("resources/plugins/{name}/{version}/{corpus_file}")));
    let substitute = package_dir().join(format!("plugins/declarations/{name}.yaml"));
    let declaration = original.filter(|file| file.exists()).unwrap_or(substitute);

    let wagon = tempfile::tempdir().unwrap();
    let archive_name = format!("{name}.wgn");
    let metadata =
        json!({"package_name": name, "package_version": version, "archive_name": archive_name, "wheels": []});
    std::fs::write(wagon.path().join("package.json"), metadata.to_string()).unwrap();
    let plugin = tempfile::tempdir().unwrap();
    std::fs::write(
        plugin.path().join(archive_name),
        pack_tar_gz(wagon.path(), name).unwrap(),
    )
    .unwrap();
    std::fs::copy(declaration, plugin.path().join("plugin.yaml")).unwrap();
    let archive = pack_tar_gz(plugin.path(), name).unwrap();
    api.0.expect("POST", "/api/v3.1/plugins", archive.into()).await.unwrap();
}

/// Uploads a blueprint with a file for each shell script that it names.
async fn upload_with_scripts(api: &Api, id: &str, blueprint: &str) -> Result<Value, String> {
    let mut files = BTreeMap::from([("blueprint.yaml", blueprint.to_owned())]);
    let words = blueprint.split(|c: char| c.is_whitespace() || "\",{}".contains(c));
    for script in words.filter(|word| word.ends_with(".sh") && !word.starts_with(['/', '.'])) {
        files.insert(script, "#!/bin/sh\n".to_owned());
    }
    upload(&api.0, id, &files).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_blueprint_in_the_manual_is_accepted() {
    // This server takes the place of example.org.
    let site = tempfile::tempdir().unwrap();
    std::fs::create_dir(site.path().join("types")).unwrap();
    std::fs::write(site.path().join("types/web.yaml"), "node_types: {}").unwrap();
    let site_url = serve_directory(site.path());
    let uploads = json!({"allowed_addresses": ["127.0.0.1"]});
    let test = TestCluster::standalone_with(Map::from_iter([("uploads".to_owned(), uploads)])).await;
    let api = test.api(1);
    for (name, version, corpus_file) in PLUGINS {
        upload_plugin(&api, name, version, corpus_file).await;
    }

    let mut files = files_below(&docs_dir());
    files.push(package_dir().join("../README.md"));
    let mut errors_by_place = BTreeMap::new();
    for (number, file) in files.iter().enumerate() {
        let name = file.file_name().unwrap().to_str().unwrap();
        if name.ends_with(".yaml") && read_to_string(file).unwrap().contains("tosca_definitions_version:") {
            let archive = pack_tar_gz(file.parent().unwrap(), "example").unwrap();
            let path = format!("/api/v3.1/blueprints/example-{number}?application_file_name={name}");
            let result = api.0.expect("PUT", &path, archive.into()).await;
            errors_by_place.insert(file.display().to_string(), result.err().map(|error| error.to_string()));
        } else if name.ends_with(".md") {
            for (line, text) in yaml_blocks(&read_to_string(file).unwrap()) {
                let text = text.replace("https://example.org", &site_url);
                let Some(blueprint) = blueprint_of(&text) else { continue };
                let result = upload_with_scripts(&api, &format!("page-{number}-{line}"), &blueprint).await;
                errors_by_place.insert(format!("{}:{line}", file.display()), result.err());
            }
        }
    }
    assert!(
        errors_by_place.len() >= 18,
        "blueprints were missed: {errors_by_place:#?}"
    );
    errors_by_place.retain(|_, error| error.is_some());
    assert!(errors_by_place.is_empty(), "{errors_by_place:#?}");
}
