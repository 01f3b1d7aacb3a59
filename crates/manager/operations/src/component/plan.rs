//! Chooses the blueprint of a component's child, its inputs, and whether it is updated or replaced.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{BlueprintVersion, ComponentRecord};

/// The number of characters of a digest in the ID of a blueprint.
const DIGEST_CHARS: usize = 8;

/// The label in which an uploaded blueprint has the digest of its source.
pub const SOURCE_LABEL: &str = "conclave-source-digest";

/// The blueprint for a component's `blueprint_archive`. Each version of the source has its own ID, because the declared
/// ID may belong to any other blueprint.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct BlueprintChoice {
    /// The child uses this version if it is stored, and its [`SOURCE_LABEL`] has the same digest.
    pub preferred: Option<BlueprintVersion>,
    /// The child otherwise uses this version, which is uploaded unless it is stored.
    pub version: BlueprintVersion,
}

impl BlueprintChoice {
    /// Chooses the blueprint for a source with this digest, which is `None` if the source is missing. Without its
    /// source, a component keeps the blueprint that it has, and a new component has no choice.
    pub fn new(record: &ComponentRecord, declared_id: &str, digest: Option<&str>) -> Option<Self> {
        let only = |version| Self {
            preferred: None,
            version,
        };
        let mut used = record.blueprint_versions();
        used.retain(|version| version.declared_id == declared_id);
        let Some(digest) = digest else {
            return used.pop().map(only);
        };
        let version_with_id = |id: String| BlueprintVersion {
            id,
            declared_id: declared_id.to_owned(),
            digest: Some(digest.to_owned()),
        };
        used.retain(|version| version.digest.as_deref() == Some(digest));
        if let Some(version) = used.pop() {
            return Some(only(version));
        }
        Some(Self {
            preferred: Some(version_with_id(declared_id.to_owned())),
            version: version_with_id(format!("{declared_id}-{digest:.DIGEST_CHARS$}")),
        })
    }
}

/// An existing child, and what its component declares. The values of inputs are only compared with each other, so they
/// may be digests.
#[derive(Debug, Default, Deserialize)]
pub struct ChildFacts {
    pub record: ComponentRecord,
    pub is_adopted: bool,
    /// Whether the child is reached through `client`. That manager may be unable to reset inputs.
    pub has_client: bool,
    pub has_new_blueprint: bool,
    pub has_new_secrets: bool,
    /// Whether an earlier update of the child has skipped a change.
    #[serde(default)]
    pub has_pending_changes: bool,
    pub current_inputs: Map<String, Value>,
    /// The declared inputs, with references in place of private and hidden secrets.
    pub declared_inputs: Map<String, Value>,
    /// The declared inputs with the values of those secrets.
    pub plain_inputs: Map<String, Value>,
    /// Further declared inputs, which a preview cannot evaluate yet.
    #[serde(skip)]
    pub unknown_inputs: Vec<String>,
}

/// Whether an existing child is updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ChildAction {
    Keep,
    /// The child is updated if its inputs still differ after its manager has converted them and added the defaults.
    UpdateIfInputsDiffer,
    Update,
}

/// The change that brings an existing child in line with its component.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct ChildPlan {
    pub action: ChildAction,
    /// The declared inputs that keep their current value. A child from an earlier release has the values of secrets,
    /// and replacing them with references would reinstall its instances.
    pub kept_inputs: Vec<String>,
    /// The inputs that return to their defaults: those that the component no longer sets, and with a new blueprint all
    /// that it does not set.
    pub reset_inputs: Vec<String>,
}

impl ChildPlan {
    pub fn new(facts: &ChildFacts) -> Self {
        let mut kept_inputs = Vec::new();
        let mut has_new_input = false;
        for (name, declared) in &facts.declared_inputs {
            let current = facts.current_inputs.get(name);
            if current.is_some() && current == facts.plain_inputs.get(name) {
                kept_inputs.push(name.clone());
            } else if current != Some(declared) {
                has_new_input = true;
            }
        }
        let may_reset = !facts.is_adopted && !facts.has_client;
        let mut reset_inputs = Vec::new();
        for name in facts.current_inputs.keys() {
            let is_declared = facts.declared_inputs.contains_key(name) || facts.unknown_inputs.contains(name);
            if may_reset && !is_declared && (facts.has_new_blueprint || facts.record.has_set_input(name)) {
                reset_inputs.push(name.clone());
            }
        }
        let action = if facts.has_new_blueprint || facts.has_new_secrets || facts.has_pending_changes {
            ChildAction::Update
        } else if has_new_input || !reset_inputs.is_empty() {
            ChildAction::UpdateIfInputsDiffer
        } else {
            ChildAction::Keep
        };
        Self {
            action,
            kept_inputs,
            reset_inputs,
        }
    }
}

/// Returns whether a component declares another deployment than its child, which only a reinstall can replace.
pub fn is_renamed(child_id: &str, declared_id: &str, has_suffix: bool) -> bool {
    let base_id = match child_id.rsplit_once('-') {
        Some((base_id, _)) if has_suffix => base_id,
        _ => child_id,
    };
    !declared_id.is_empty() && declared_id != child_id && declared_id != base_id
}

/// An operation's request for a part of the plan.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PlanRequest {
    BlueprintVersions {
        record: ComponentRecord,
    },
    Blueprint {
        record: ComponentRecord,
        declared_id: String,
        digest: Option<String>,
    },
    Child(Box<ChildFacts>),
    IsRenamed {
        child_id: String,
        declared_id: String,
        has_suffix: bool,
    },
}

impl PlanRequest {
    pub(crate) fn respond(&self) -> Value {
        match self {
            Self::BlueprintVersions { record } => json!(record.blueprint_versions()),
            Self::Blueprint {
                record,
                declared_id,
                digest,
            } => json!(BlueprintChoice::new(record, declared_id, digest.as_deref())),
            Self::Child(facts) => json!(ChildPlan::new(facts)),
            Self::IsRenamed {
                child_id,
                declared_id,
                has_suffix,
            } => json!(is_renamed(child_id, declared_id, *has_suffix)),
        }
    }
}
