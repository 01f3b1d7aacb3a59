//! Resolves `plugin:` imports: selects the uploaded plugin and its YAML file, and applies its stored metadata
//! (docs/reference/language.md#imports).

use conclave_yaml::{Kind, Node, SourcePosition};

use super::Document;
use crate::builtin_types::{DIAMOND_FILE, DIAMOND_PACKAGE};
use crate::namespace::prefixed;
use crate::resolver::{Import, PluginMetadata, Resolver, StoredPlugin};
use crate::version_spec::{Specifier, Version, accepts_all};
use crate::{BlueprintError, ErrorClass, Value};

/// The requirements of a plugin import.
#[derive(Debug, PartialEq)]
struct PluginRequirement<'a> {
    package: &'a str,
    specifiers: Vec<Specifier>,
    distributions: Vec<&'a str>,
}

fn invalid(message: String) -> BlueprintError {
    BlueprintError::new(ErrorClass::InvalidBlueprintImport, message, "imports")
}

/// Parses `<package>[?version=<specifiers>&distribution=<name>]`.
fn parse(spec: &str) -> Result<PluginRequirement<'_>, BlueprintError> {
    let (package, parameters) = spec.split_once('?').unwrap_or((spec, ""));
    let mut required = PluginRequirement {
        package: package.trim(),
        specifiers: Vec::new(),
        distributions: Vec::new(),
    };
    for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        match name.trim() {
            "version" => required.specifiers.extend(specifiers(value, spec)?),
            "distribution" => required.distributions.push(value.trim()),
            other => {
                return Err(invalid(format!(
                    "Error parsing spec for plugin {spec}: unknown parameter '{other}'"
                )));
            }
        }
    }
    Ok(required)
}

fn specifiers(text: &str, spec: &str) -> Result<Vec<Specifier>, BlueprintError> {
    let one = |item: &str| {
        Specifier::parse(item).ok_or_else(|| {
            invalid(format!(
                "Error parsing spec for plugin {spec}: invalid version specifier '{item}'"
            ))
        })
    };
    text.split(',').map(one).collect()
}

/// Returns the uploaded plugin that matches an import, and the location of its YAML file for the DSL version. Returns
/// `None` if no plugin satisfies the import.
///
/// # Errors
/// If the import cannot be parsed, or the plugin has no file for the DSL version.
pub(super) fn find(
    spec: &str,
    resolver: &dyn Resolver,
    minor: u32,
) -> Result<Option<(StoredPlugin, String)>, BlueprintError> {
    let mut required = parse(spec)?;
    let rule = resolver.plugin_rule(required.package);
    if let Some(mapping) = &rule.mapping {
        required.specifiers = specifiers(mapping, spec)?;
    }
    if let Some(constraint) = &rule.constraint {
        required.specifiers.extend(specifiers(constraint, spec)?);
    }
    let is_match = |plugin: &StoredPlugin| {
        accepts_all(&required.specifiers, &plugin.version)
            && required.distributions.iter().all(|required| {
                plugin
                    .distribution
                    .as_deref()
                    .is_some_and(|distribution| distribution.eq_ignore_ascii_case(required))
            })
    };
    let found = resolver
        .plugins(required.package)
        .into_iter()
        .filter(is_match)
        .max_by_key(|plugin| Version::parse(&plugin.version));
    let Some(plugin) = found else {
        // Agents implement every version of this plugin, so it needs no upload.
        if required.package == DIAMOND_PACKAGE
            && let Some(file) = resolver.locate(Import::Resource(DIAMOND_FILE))
        {
            return Ok(Some((StoredPlugin::default(), file)));
        }
        resolver.plugin_is_missing(required.package, &|version| accepts_all(&required.specifiers, version));
        return Ok(None);
    };
    let Some(file) = file_for(&plugin.files, minor) else {
        return Err(invalid(format!(
            "Plugin {spec} has no yaml file for cloudify_dsl_1_{minor}"
        )));
    };
    let file = file.to_owned();
    Ok(Some((plugin, file)))
}

pub(super) fn not_found(spec: &str) -> BlueprintError {
    invalid(format!(
        "Plugin {spec} not found: no uploaded plugin matches this name and these constraints. Run `conclave plugin \
         install` with its package name, Git URL or directory, or upload a wagon with \
         `cfy plugins upload WAGON -y plugin.yaml`"
    ))
}

/// Returns the file for the DSL version, or otherwise the first file that has no version in its name.
fn file_for(files: &[String], minor: u32) -> Option<&str> {
    if let [only] = files {
        return Some(only);
    }
    let expected = format!("1_{minor}.yaml");
    let name = |file: &str| file.rsplit_once('/').map_or(file, |(_, name)| name).to_owned();
    let mut ordered: Vec<&String> = files.iter().collect();
    ordered.sort();
    ordered
        .iter()
        .find(|file| name(file).contains(&expected))
        .or_else(|| ordered.iter().find(|file| !is_versioned(file)))
        .map(|file| file.as_str())
}

/// Returns whether a name ends in `_<digit>_<digits>.yaml`.
fn is_versioned(file: &str) -> bool {
    let Some((rest, minor)) = file.strip_suffix(".yaml").and_then(|name| name.rsplit_once('_')) else {
        return false;
    };
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let major = rest.rsplit_once('_').map_or("", |(_, major)| major);
    is_number(minor) && major.len() == 1 && is_number(major)
}

/// Replaces the labels and resource tags in the plugin's file with those from its stored metadata.
pub(super) fn apply_metadata(document: &mut Document, metadata: &PluginMetadata, namespace: Option<&str>) {
    let position = document.position;
    for (name, values, wrapped) in [
        ("blueprint_labels", &metadata.blueprint_labels, true),
        ("labels", &metadata.labels, true),
        ("resource_tags", &metadata.resource_tags, false),
    ] {
        document.sections.shift_remove(name);
        let Some(map) = values.as_map().filter(|map| !map.is_empty()) else {
            continue;
        };
        let entries = map.iter().map(|(key, value)| {
            let value = to_node(value, position);
            let value = if wrapped {
                Node::map(vec![(Node::string("values", position), value)], position)
            } else {
                value
            };
            (Node::string(key.clone(), position), value)
        });
        let body = Node::map(entries.collect(), position);
        // Cloudify adds the namespace prefix to the section name itself, which makes it an unknown section.
        match namespace {
            Some(namespace) => document.set(&prefixed(namespace, name), body),
            None => document.set(name, body),
        }
    }
}

/// Converts a value to a YAML node with the given source position.
pub(super) fn to_node(value: &Value, position: SourcePosition) -> Node {
    let kind = match value {
        Value::Null => Kind::Null,
        Value::Bool(value) => Kind::Bool(*value),
        Value::Int(value) => Kind::Int(*value),
        Value::BigInt(digits) => Kind::BigInt(digits.clone()),
        Value::Float(value) => Kind::Float(*value),
        Value::String(text) => Kind::Str(text.clone()),
        Value::Date(text) => Kind::Timestamp(text.clone()),
        Value::List(items) => return Node::seq(items.iter().map(|item| to_node(item, position)).collect(), position),
        Value::Map(map) => {
            let entries = map
                .iter()
                .map(|(key, value)| (Node::string(key.clone(), position), to_node(value, position)));
            return Node::map(entries.collect(), position);
        }
    };
    Node::new(kind, position)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn import_specs_are_parsed() {
        let required = parse("p?version=>=1.0,<2&version=!=1.5&distribution=centos").unwrap();
        assert_eq!((required.package, required.specifiers.len()), ("p", 3));
        assert_eq!(required.distributions, ["centos"]);
        for spec in ["p?colour=red", "p?version=", "p?version=1,,2", "p?version=>=x"] {
            assert!(parse(spec).is_err(), "{spec}");
        }
    }

    #[test]
    fn file_for_the_dsl_version_is_selected() {
        let files = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let both = files(&["a/plugin.yaml", "a/plugin_1_4.yaml"]);
        assert_eq!(file_for(&both, 4), Some("a/plugin_1_4.yaml"));
        assert_eq!(file_for(&both, 3), Some("a/plugin.yaml"));
        assert_eq!(file_for(&files(&["a/plugin_1_4.yaml"]), 3), Some("a/plugin_1_4.yaml"));
        assert_eq!(file_for(&files(&["a/p_1_4.yaml", "a/p_1_5.yaml"]), 3), None);
    }
}
