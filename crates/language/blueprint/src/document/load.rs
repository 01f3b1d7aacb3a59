//! Loads a blueprint and all its imports in breadth-first order, and merges them (docs/reference/language.md#imports).

use std::collections::{HashMap, VecDeque};

use conclave_yaml::{Kind, Limits, Node, SharedStr, SourcePosition, Stage, YamlError};
use indexmap::IndexMap;

use super::imports::{ImportEntry, ImportTarget, is_builtin_types, parse_imports, set_plugin_properties};
use super::merge::Merger;
use super::{Document, Section, locate, plugin_import};
use crate::diagnostic::ErrorReport;
use crate::namespace::prefixed;
use crate::parse_budget::ParseBudget;
use crate::resolver::{Import, Resolver};
use crate::shape::{self, ShapeChecker};
use crate::version::{parse_minor_version, version_error};
use crate::{BlueprintError, ErrorClass};

/// Maximum number of files in a blueprint.
const MAX_FILES: usize = 2_000;
/// Maximum total size of the files in a blueprint.
const MAX_TOTAL_BYTES: usize = 256 << 20;
/// Maximum nesting depth of namespaces. Without it, a file that imports itself under a namespace would recurse forever.
const MAX_NAMESPACE_DEPTH: usize = 24;
/// Maximum nesting depth of `blueprint:` imports.
const MAX_BLUEPRINT_DEPTH: usize = 12;

/// The remaining number of files, bytes and nested blueprints that may be loaded.
pub(crate) struct ImportBudget {
    files: usize,
    bytes: usize,
    blueprints: usize,
}

impl Default for ImportBudget {
    fn default() -> Self {
        Self {
            files: MAX_FILES,
            bytes: MAX_TOTAL_BYTES,
            blueprints: MAX_BLUEPRINT_DEPTH,
        }
    }
}

/// A blueprint with all its imports merged in.
pub(crate) struct LoadedBlueprint {
    pub(crate) document: Document,
    /// The DSL version that the main file declares.
    pub(crate) version: SharedStr,
    pub(crate) minor: u32,
    /// The location of the main file.
    pub(crate) main: String,
    /// Whether a file could not be loaded. If so, a missing definition is not necessarily an error.
    pub(crate) is_partial: bool,
}

/// Validates an imported blueprint and returns true if it is valid.
pub(crate) type CheckImported<'c> = &'c dyn Fn(&LoadedBlueprint, &mut ErrorReport) -> bool;

/// Loads one blueprint.
pub(crate) struct Loader<'a> {
    pub(crate) resolver: &'a dyn Resolver,
    pub(crate) parse_budget: &'a ParseBudget<'a>,
    pub(crate) report: &'a mut ErrorReport,
    /// Whether features are checked against the DSL version. They are not checked in imported blueprints.
    pub(crate) checks_version: bool,
    pub(crate) is_imported: bool,
    pub(crate) import_budget: &'a mut ImportBudget,
    pub(crate) check_imported: CheckImported<'a>,
}

/// A loaded file.
struct File {
    location: String,
    namespace: Option<String>,
    document: Document,
    properties: Option<Node>,
    /// The position of the import that loaded the file.
    position: SourcePosition,
    is_types: bool,
}

type FileKey = (String, Option<String>);

impl Loader<'_> {
    /// Loads the main file and everything that it imports. Returns `None` if parsing cannot continue; the report then
    /// contains the reason.
    pub(crate) fn load(&mut self, main: &str) -> Option<LoadedBlueprint> {
        let text = match self.resolver.read(main) {
            Ok(text) => text,
            Err(reason) => {
                let message = format!("the main file '{main}' cannot be read: {reason}");
                self.report
                    .add(BlueprintError::logic(30, message, ""), SourcePosition::default());
                return None;
            }
        };
        let root = self.parse_text(main, text)?;
        let document = self.main_document(root)?;
        let (version, minor) = self.version_of(&document)?;
        self.check_definitions(&document, minor);
        let errors_before = self.report.error_count();
        let mut mapping = IndexMap::new();
        let files = self.load_imports(main, document, minor, &mut mapping);
        let imports_failed = self.report.error_count() > errors_before;
        let merged = self.merge(files, &version, minor, &mapping);
        Some(LoadedBlueprint {
            document: merged,
            version,
            minor,
            main: main.to_owned(),
            is_partial: imports_failed,
        })
    }

    fn parse_text(&mut self, location: &str, text: String) -> Option<Node> {
        let is_over_limit = self.import_budget.files == 0 || text.len() > self.import_budget.bytes;
        let name = self.resolver.display_name(location);
        let source = if is_over_limit {
            None
        } else {
            let is_own = self.resolver.is_own_file(location);
            self.report.add_source(&name, text.as_str().into(), is_own)
        };
        let Some(source) = source else {
            let message = format!("more than {MAX_FILES} files or {MAX_TOTAL_BYTES} bytes are imported");
            self.report.add(
                BlueprintError::new(ErrorClass::Limit, message, "imports"),
                SourcePosition::default(),
            );
            return None;
        };
        self.import_budget.files -= 1;
        self.import_budget.bytes -= text.len();
        match conclave_yaml::parse_source(&text, source, &Limits::default()) {
            Ok(root) => Some(root),
            Err(error) => {
                let position = error.position;
                self.report.add(convert_yaml_error(error), position);
                None
            }
        }
    }

    fn main_document(&mut self, root: Node) -> Option<Document> {
        match document_of(root) {
            Ok((document, non_string_keys)) => {
                for key in non_string_keys {
                    let message = format!("Dict keys must be strings but found '{}'", key.key_string());
                    self.report.add(
                        BlueprintError::with_code(ErrorClass::Format, 1, message, ""),
                        key.position,
                    );
                }
                Some(document)
            }
            Err(root) => {
                let message = format!("Expected 'dict' type but found '{}' type", root.type_name());
                self.report.add(
                    BlueprintError::with_code(ErrorClass::Format, 1, message, ""),
                    root.position,
                );
                None
            }
        }
    }

    fn version_of(&mut self, document: &Document) -> Option<(SharedStr, u32)> {
        const VERSION: &str = "tosca_definitions_version";
        let section = document.section(VERSION);
        let value = section.map(Section::to_node);
        match value {
            Some(node) if !node.is_null() => {
                let Some(text) = node.as_shared_str() else {
                    let message = format!("Expected 'string' type but found '{}' type", node.type_name());
                    self.report.add(
                        BlueprintError::with_code(ErrorClass::Format, 1, message, VERSION),
                        node.position,
                    );
                    return None;
                };
                let Some(minor) = parse_minor_version(text) else {
                    let (error, suggestion) = version_error(text);
                    self.report.add_with_suggestion(error, node.position, suggestion);
                    return None;
                };
                Some((text.clone(), minor))
            }
            _ => {
                let message = "tosca_definitions_version field must appear in the main blueprint file, such as \
                               'tosca_definitions_version: cloudify_dsl_1_3'";
                let position = section.map_or(document.position, |section| section.key.position);
                self.report.add(BlueprintError::logic(27, message, VERSION), position);
                None
            }
        }
    }

    fn check_definitions(&mut self, document: &Document, minor: u32) {
        let Some((section, field)) = document
            .section("dsl_definitions")
            .zip(shape::section("dsl_definitions"))
        else {
            return;
        };
        let node = section.to_node();
        let minor = self.checks_version.then_some(minor);
        let mut checker = ShapeChecker::new(self.report, minor);
        checker.check_section_version(field, &section.key, node.is_null());
        checker.check_at(&["dsl_definitions"], field.element, &node);
    }

    /// Loads the imports of the main file transitively.
    fn load_imports(
        &mut self,
        main: &str,
        document: Document,
        minor: u32,
        mapping: &mut IndexMap<String, String>,
    ) -> Vec<File> {
        let mut files = vec![File {
            location: main.to_owned(),
            namespace: None,
            position: document.position,
            document,
            properties: None,
            is_types: false,
        }];
        let mut seen: HashMap<FileKey, usize> = HashMap::from([((main.to_owned(), None), 0)]);
        let mut queue = VecDeque::from([0]);
        while let Some(parent) = queue.pop_front() {
            let checks = self.checks_version.then_some(minor);
            let entries = parse_imports(&files[parent].document, parent == 0, checks, self.report);
            for entry in self.parse_budget.until_exceeded(entries) {
                let file = match self.fetch(&entry, &files[parent], minor, &seen, &files, mapping) {
                    Ok(Some(file)) => file,
                    Ok(None) => continue,
                    Err(None) => continue,
                    Err(Some(error)) => {
                        self.report.add(error, entry.position);
                        continue;
                    }
                };
                let key = (file.location.clone(), file.namespace.clone());
                if let std::collections::hash_map::Entry::Vacant(slot) = seen.entry(key) {
                    slot.insert(files.len());
                    queue.push_back(files.len());
                    files.push(file);
                }
            }
        }
        files
    }

    /// Loads the target of an import. Returns `Ok(None)` if it is already loaded, and `Err(None)` if the error has
    /// already been reported.
    fn fetch(
        &mut self,
        entry: &ImportEntry,
        parent: &File,
        minor: u32,
        seen: &HashMap<FileKey, usize>,
        files: &[File],
        mapping: &mut IndexMap<String, String>,
    ) -> Result<Option<File>, Option<BlueprintError>> {
        let namespace = match (&parent.namespace, &entry.namespace) {
            (Some(outer), Some(inner)) => Some(prefixed(outer, inner)),
            (outer, inner) => outer.clone().or_else(|| inner.clone()),
        };
        if namespace
            .as_ref()
            .is_some_and(|name| name.matches("--").count() >= MAX_NAMESPACE_DEPTH)
        {
            let message = format!("namespaces are nested deeper than {MAX_NAMESPACE_DEPTH} levels");
            return Err(Some(BlueprintError::new(ErrorClass::Limit, message, "imports")));
        }
        let mut failure = None;
        for location in self.candidates(entry, parent, &files[0].location, minor) {
            if let Some(known) = seen.get(&(location.clone(), namespace.clone())) {
                check_types_namespace(files[*known].is_types, namespace.as_deref(), parent)?;
                return Ok(None);
            }
            let read = self.read_target(entry, &location, namespace.as_deref(), minor, mapping);
            let (document, plugin_location) = match read {
                Ok(found) => found,
                Err(Some(error)) if error.code == Some(13) => {
                    failure = Some(error);
                    continue;
                }
                Err(other) => return Err(other),
            };
            let is_types = is_builtin_types(&document).map_err(Some)?;
            check_types_namespace(is_types, namespace.as_deref(), parent)?;
            return Ok(Some(File {
                location: plugin_location,
                namespace: if is_types { None } else { namespace },
                document,
                properties: entry.properties.clone(),
                position: entry.position,
                is_types,
            }));
        }
        Err(Some(failure.unwrap_or_else(|| {
            let message = format!("Import failed: no suitable location found for import '{}'", entry.text);
            BlueprintError::logic(13, message, "imports")
        })))
    }

    fn candidates(&self, entry: &ImportEntry, parent: &File, main: &str, minor: u32) -> Vec<String> {
        let path = match &entry.target {
            ImportTarget::Path(path) => path,
            ImportTarget::Url(url) => return self.resolver.locate_url(url, main).into_iter().collect(),
            ImportTarget::Plugin(_) | ImportTarget::Blueprint(_) => return vec![entry.resource.clone()],
        };
        let versioned = versioned(path, minor);
        [
            Import::WorkingDirectory(&versioned),
            Import::WorkingDirectory(path),
            Import::Relative {
                from: &parent.location,
                path,
            },
            Import::Resource(&versioned),
            Import::Resource(path),
        ]
        .into_iter()
        .filter_map(|import| self.resolver.locate(import))
        .collect()
    }

    fn read_target(
        &mut self,
        entry: &ImportEntry,
        location: &str,
        namespace: Option<&str>,
        minor: u32,
        mapping: &mut IndexMap<String, String>,
    ) -> Result<(Document, String), Option<BlueprintError>> {
        let document = match &entry.target {
            ImportTarget::Blueprint(id) => self.read_blueprint(id, location, namespace, mapping)?,
            ImportTarget::Plugin(spec) => {
                let Some((plugin, file)) = plugin_import::find(spec, self.resolver, minor).map_err(Some)? else {
                    if !self.report.missing_plugins.is_allowed() {
                        return Err(Some(plugin_import::not_found(spec)));
                    }
                    self.report.missing_plugins.add_import(spec, entry.position);
                    return Err(None);
                };
                let mut document = self.read_file(&file)?;
                if let Some(record) = &plugin.metadata {
                    plugin_import::apply_metadata(&mut document, record, namespace);
                }
                document
            }
            ImportTarget::Path(_) | ImportTarget::Url(_) => self.read_file(location)?,
        };
        Ok((document, location.to_owned()))
    }

    fn read_file(&mut self, location: &str) -> Result<Document, Option<BlueprintError>> {
        let text = self.resolver.read(location).map_err(|reason| {
            let name = self.resolver.display_name(location);
            let message = format!("Import failed: Unable to open import url {name}; {reason}");
            Some(BlueprintError::logic(13, message, "imports"))
        })?;
        let root = self.parse_text(location, text).ok_or(None)?;
        match document_of(root) {
            Ok((document, non_string_keys)) => {
                // Non-string keys cannot be sections. The rest of the document is checked after merging.
                for key in non_string_keys {
                    let message = format!("Dict keys must be strings but found '{}'", key.key_string());
                    self.report.add(
                        BlueprintError::with_code(ErrorClass::Format, 1, message, ""),
                        key.position,
                    );
                }
                Ok(document)
            }
            Err(root) => {
                let message = format!("a mapping of sections is expected, found '{}'", root.type_name());
                self.report
                    .add(BlueprintError::new(ErrorClass::Value, message, ""), root.position);
                Err(None)
            }
        }
    }

    fn read_blueprint(
        &mut self,
        id: &str,
        location: &str,
        namespace: Option<&str>,
        mapping: &mut IndexMap<String, String>,
    ) -> Result<Document, Option<BlueprintError>> {
        let Some(namespace) = namespace else {
            let message = format!("Invalid {location}: blueprint import cannot be used without namespace");
            return Err(Some(BlueprintError::logic(213, message, "imports")));
        };
        if mapping.contains_key(namespace) {
            let message = format!("Import failed {namespace}: can not use the same namespace for importing blueprints");
            return Err(Some(BlueprintError::logic(214, message, "imports")));
        }
        mapping.insert(namespace.to_owned(), id.to_owned());
        let not_found = || {
            BlueprintError::new(
                ErrorClass::InvalidBlueprintImport,
                format!("Requested blueprint import `{id}` was not found"),
                "imports",
            )
        };
        let main = self.resolver.blueprint(id).ok_or_else(|| Some(not_found()))?;
        if self.import_budget.blueprints == 0 {
            let message = format!("blueprints import each other deeper than {MAX_BLUEPRINT_DEPTH} levels");
            return Err(Some(BlueprintError::new(ErrorClass::Limit, message, "imports")));
        }
        self.import_budget.blueprints -= 1;
        let loaded = Loader {
            resolver: self.resolver,
            parse_budget: self.parse_budget,
            report: self.report,
            checks_version: false,
            is_imported: true,
            import_budget: self.import_budget,
            check_imported: self.check_imported,
        }
        .load(&main);
        self.import_budget.blueprints += 1;
        let loaded = loaded.ok_or(None)?;
        if (self.check_imported)(&loaded, self.report) {
            Ok(loaded.document)
        } else {
            Err(None)
        }
    }

    fn merge(
        &mut self,
        files: Vec<File>,
        version: &SharedStr,
        minor: u32,
        mapping: &IndexMap<String, String>,
    ) -> Document {
        let start = files
            .first()
            .map_or_else(SourcePosition::default, |file| file.document.position);
        let mut merged = Document {
            position: start,
            ..Document::default()
        };
        let no_position = SourcePosition { line: 0, ..start };
        let text = |text: &String| Node::string(text.as_str(), no_position);
        merged.set(
            "imported_blueprints",
            Node::seq(mapping.values().map(text).collect(), no_position),
        );
        let pairs = mapping.iter().map(|(namespace, id)| (text(namespace), text(id)));
        merged.set("namespaces_mapping", Node::map(pairs.collect(), no_position));
        for mut file in self.parse_budget.until_exceeded(files) {
            if self.checks_version {
                self.check_import_version(&file, version, minor);
            }
            if let Err((error, position)) = set_plugin_properties(&mut file.document, file.properties.as_ref()) {
                self.report.add(error, position.unwrap_or(file.position));
            }
            let is_types = match is_builtin_types(&file.document) {
                Ok(is_types) => is_types,
                Err(error) => {
                    let position = locate(&file.document, &error.path);
                    self.report.add(error, position);
                    continue;
                }
            };
            Merger {
                report: self.report,
                minor,
                rename_list_inputs: !self.is_imported,
            }
            .merge(&mut merged, file.document, file.namespace.as_deref(), is_types);
        }
        merged.set("tosca_definitions_version", Node::string(version.clone(), no_position));
        merged
    }

    fn check_import_version(&mut self, file: &File, version: &SharedStr, minor: u32) {
        let Some(section) = file.document.section("tosca_definitions_version") else {
            return;
        };
        let node = section.to_node();
        let error = match node.as_str().map(|text| (text, parse_minor_version(text))) {
            Some((_, Some(own))) if own <= minor => return,
            Some((text, Some(_))) => {
                let message = format!(
                    "An import uses a different tosca_definitions_version than the one defined in the main \
                     blueprint's file: main blueprint's file version is '{version}', \
                     version of problematic import is '{text}'"
                );
                BlueprintError::logic(28, message, "tosca_definitions_version")
            }
            _ => {
                let message = format!("'{}' is not a valid DSL version", node.key_string());
                BlueprintError::new(ErrorClass::Value, message, "tosca_definitions_version")
            }
        };
        self.report.add(error, section.key.position);
    }
}

/// Rejects an import of the built-in types under an explicit namespace. An inherited namespace is allowed, but is not
/// applied to them.
fn check_types_namespace(is_types: bool, namespace: Option<&str>, parent: &File) -> Result<(), Option<BlueprintError>> {
    match namespace {
        Some(namespace) if is_types && parent.namespace.as_deref() != Some(namespace) => {
            let message = format!("Invalid import namespace {namespace}: cannot be used on Cloudify basic types.");
            Err(Some(BlueprintError::logic(214, message, "imports")))
        }
        _ => Ok(()),
    }
}

/// Adds the DSL version to a file name: `name.yaml` becomes `name_1_3.yaml`.
fn versioned(path: &str, minor: u32) -> String {
    let name_start = path.rfind('/').map_or(0, |slash| slash + 1);
    match path.rfind('.').filter(|dot| {
        path.get(name_start..*dot)
            .is_some_and(|stem| stem.contains(|c: char| c != '.'))
    }) {
        Some(dot) => format!("{}_1_{minor}{}", &path[..dot], &path[dot..]),
        None => format!("{path}_1_{minor}"),
    }
}

/// Splits a file into its sections and its non-string keys. Returns the root node as the error if it is not a mapping.
fn document_of(root: Node) -> Result<(Document, Vec<Node>), Node> {
    let position = root.position;
    let entries = match root.kind {
        Kind::Map(entries) => entries,
        Kind::Null => Default::default(),
        _ => return Err(root),
    };
    let mut document = Document {
        position,
        ..Document::default()
    };
    let mut non_string_keys = Vec::new();
    for (key, value) in entries.iter() {
        match key.as_shared_str() {
            Some(name) => {
                document
                    .sections
                    .insert(name.clone(), Section::new(key.clone(), value.clone()));
            }
            None => non_string_keys.push(key.clone()),
        }
    }
    Ok((document, non_string_keys))
}

fn convert_yaml_error(error: YamlError) -> BlueprintError {
    let message = error.message;
    match error.stage {
        Stage::Parser => BlueprintError::with_code(ErrorClass::Format, -1, format!("Illegal yaml; {message}"), ""),
        Stage::Reader => BlueprintError::new(ErrorClass::Reader, message, ""),
        Stage::Scanner => BlueprintError::new(ErrorClass::Scanner, message, ""),
        Stage::Composer => BlueprintError::new(ErrorClass::Composer, message, ""),
        Stage::Constructor => BlueprintError::new(ErrorClass::Constructor, message, ""),
        Stage::Limit => BlueprintError::new(ErrorClass::Limit, message, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_inserted_before_the_extension() {
        assert_eq!(
            versioned("cloudify/types/types.yaml", 3),
            "cloudify/types/types_1_3.yaml"
        );
        assert_eq!(versioned("a.b/types", 4), "a.b/types_1_4");
        assert_eq!(versioned("a/.hidden", 4), "a/.hidden_1_4");
    }
}
