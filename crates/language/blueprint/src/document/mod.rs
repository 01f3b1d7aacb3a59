//! The syntactic form of a blueprint: sections of named entries, from one file or merged from several.

mod imports;
mod load;
mod locate;
mod merge;
mod plugin_import;

pub(crate) use load::{ImportBudget, LoadedBlueprint, Loader};
pub(crate) use locate::{locate, locate_value};

use std::hash::BuildHasherDefault;

use conclave_yaml::{Kind, Node, SharedStr, SourcePosition};
use indexmap::IndexMap;

/// A map by name that preserves document order.
pub(crate) type Named<T> = IndexMap<SharedStr, T, BuildHasherDefault<rustc_hash::FxHasher>>;

/// The sections of one file, or of several merged files.
#[derive(Debug, Clone, Default)]
pub(crate) struct Document {
    pub(crate) position: SourcePosition,
    pub(crate) sections: Named<Section>,
}

/// A top-level section.
#[derive(Debug, Clone)]
pub(crate) struct Section {
    /// The section name and its source position.
    pub(crate) key: Node,
    pub(crate) body: SectionBody,
}

/// The contents of a section.
#[derive(Debug, Clone)]
pub(crate) enum SectionBody {
    /// Entries by name.
    Entries {
        position: SourcePosition,
        entries: Named<Entry>,
        /// Keys that are not strings.
        non_string_keys: Vec<Node>,
    },
    /// Any value that is not a mapping.
    Plain(Node),
}

/// An entry of a section.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// The entry name and its source position.
    pub(crate) key: Node,
    pub(crate) value: Node,
    /// Whether the entry comes from a built-in types file. Such an entry replaces others of the same name and never
    /// gets a namespace prefix.
    pub(crate) is_builtin: bool,
}

impl Section {
    pub(crate) fn new(key: Node, value: Node) -> Self {
        let body = match value.kind {
            Kind::Map(entries) => {
                let mut named = Named::default();
                let mut non_string_keys = Vec::new();
                named.reserve(entries.len());
                for (key, value) in entries.iter() {
                    match key.as_shared_str() {
                        Some(name) => {
                            let entry = Entry {
                                key: key.clone(),
                                value: value.clone(),
                                is_builtin: false,
                            };
                            named.insert(name.clone(), entry);
                        }
                        None => non_string_keys.push(key.clone()),
                    }
                }
                SectionBody::Entries {
                    position: value.position,
                    entries: named,
                    non_string_keys,
                }
            }
            _ => SectionBody::Plain(value),
        };
        Self { key, body }
    }

    /// Returns the entries, or `None` if the section is not a mapping.
    pub(crate) fn entries(&self) -> Option<&Named<Entry>> {
        match &self.body {
            SectionBody::Entries { entries, .. } => Some(entries),
            SectionBody::Plain(_) => None,
        }
    }

    pub(crate) fn entries_mut(&mut self) -> Option<&mut Named<Entry>> {
        match &mut self.body {
            SectionBody::Entries { entries, .. } => Some(entries),
            SectionBody::Plain(_) => None,
        }
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(&self.body, SectionBody::Plain(node) if node.is_null())
    }

    /// Converts the section back to a single YAML node.
    pub(crate) fn to_node(&self) -> Node {
        match &self.body {
            SectionBody::Plain(node) => node.clone(),
            SectionBody::Entries { position, entries, .. } => Node::map(
                entries
                    .values()
                    .map(|entry| (entry.key.clone(), entry.value.clone()))
                    .collect(),
                *position,
            ),
        }
    }
}

impl Document {
    pub(crate) fn section(&self, name: &str) -> Option<&Section> {
        self.sections.get(name)
    }

    /// Returns the entries of a section, or `None` if it is missing or not a mapping.
    pub(crate) fn entries(&self, section: &str) -> Option<&Named<Entry>> {
        self.section(section)?.entries()
    }

    /// Returns the value of a section that is not a mapping.
    pub(crate) fn plain(&self, section: &str) -> Option<&Node> {
        match &self.section(section)?.body {
            SectionBody::Plain(node) => Some(node),
            SectionBody::Entries { .. } => None,
        }
    }

    /// Inserts or replaces a section.
    pub(crate) fn set(&mut self, name: &str, value: Node) {
        let key = Node::string(name, value.position);
        self.sections.insert(name.into(), Section::new(key, value));
    }
}
