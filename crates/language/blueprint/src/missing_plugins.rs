//! Records the imported plugins that a validation without a manager cannot read, and the names that it assumes those
//! plugins to define (docs/reference/language.md#local-commands).

use conclave_yaml::SourcePosition;
use indexmap::IndexMap;

use crate::lint::Lint;

/// A kind of definition that a plugin can provide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Definition {
    NodeType,
    RelationshipType,
    DataType,
    PolicyType,
    PolicyTrigger,
}

impl Definition {
    pub(crate) fn section(self) -> &'static str {
        match self {
            Self::NodeType => "node_types",
            Self::RelationshipType => "relationships",
            Self::DataType => "data_types",
            Self::PolicyType => "policy_types",
            Self::PolicyTrigger => "policy_triggers",
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::NodeType => "node type",
            Self::RelationshipType => "relationship type",
            Self::DataType => "data type",
            Self::PolicyType => "policy type",
            Self::PolicyTrigger => "policy trigger",
        }
    }
}

/// One use of an assumed name.
struct Assumption {
    position: SourcePosition,
    /// A defined name of which the assumed one may be a misspelling.
    similar: Option<String>,
}

#[derive(Default)]
pub(crate) struct MissingPlugins {
    /// Whether a missing plugin is recorded here. Otherwise it is an error.
    is_allowed: bool,
    imports: IndexMap<String, SourcePosition>,
    assumptions: IndexMap<(Definition, String), Assumption>,
}

impl MissingPlugins {
    pub(crate) fn allowed() -> Self {
        Self {
            is_allowed: true,
            ..Self::default()
        }
    }

    pub(crate) fn is_allowed(&self) -> bool {
        self.is_allowed
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.imports.is_empty()
    }

    pub(crate) fn add_import(&mut self, spec: &str, position: SourcePosition) {
        self.imports.entry(spec.to_owned()).or_insert(position);
    }

    pub(crate) fn imports(&self) -> Vec<String> {
        self.imports.keys().cloned().collect()
    }

    /// Records that a missing plugin is assumed to define `name`. `find_similar` is called once for each name.
    pub(crate) fn assume(
        &mut self,
        definition: Definition,
        name: &str,
        position: SourcePosition,
        find_similar: impl FnOnce() -> Option<String>,
    ) {
        let entry = self.assumptions.entry((definition, name.to_owned()));
        entry.or_insert_with(|| Assumption {
            position,
            similar: find_similar(),
        });
    }

    pub(crate) fn has_assumed(&self, definition: Definition) -> bool {
        self.assumptions.keys().any(|(assumed, _)| *assumed == definition)
    }

    /// Returns a note for each plugin and each name that was not checked.
    pub(crate) fn notes(&self) -> Vec<Lint> {
        let mut notes = Vec::new();
        for (spec, position) in &self.imports {
            let message = format!(
                "the plugin '{spec}' is not available, so the uses of its types and functions were not checked"
            );
            notes.push(Lint::suspicious(message, *position, None));
        }
        for ((definition, name), assumption) in &self.assumptions {
            let noun = definition.noun();
            let message = format!("the {noun} '{name}' was not checked: it is assumed to come from a plugin");
            notes.push(Lint::suspicious(message, assumption.position, None));
        }
        notes
    }

    /// Returns a warning for each assumed name that resembles a defined one.
    pub(crate) fn near_misses(&self) -> Vec<Lint> {
        let mut lints = Vec::new();
        for ((definition, name), assumption) in &self.assumptions {
            if assumption.similar.is_some() {
                let noun = definition.noun();
                let message = format!("the {noun} '{name}' does not exist, unless a plugin defines it");
                lints.push(Lint::suspicious(
                    message,
                    assumption.position,
                    assumption.similar.clone(),
                ));
            }
        }
        lints
    }
}
