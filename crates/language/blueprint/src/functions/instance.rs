//! Resolves the node in a `get_attribute` call to a node instance
//! (docs/reference/language.md#resolving-a-node-to-an-instance).

use std::sync::Arc;

use super::call::FunctionName;
use super::engine::CallSite;
use super::python;
use super::runtime_evaluator::{RuntimeContext, RuntimeEvaluator, evaluation_error, instance_id_for_keyword};
use super::storage::StoredInstance;
use super::value_path::ValuePath;
use crate::{BlueprintError, ErrorClass, Text, Value};

/// Maximum containment depth. Stored data that exceeds it is corrupt.
const MAX_CONTAINMENT_DEPTH: usize = 1_000;

type InstanceLookup = Result<Option<Arc<StoredInstance>>, BlueprintError>;

impl RuntimeEvaluator<'_> {
    /// Returns the instance that `node` refers to. `node` is a node name, `SELF`, `SOURCE` or `TARGET`.
    ///
    /// # Errors
    /// [`ErrorClass::FunctionEvaluation`] if no instance or more than one instance matches.
    pub(super) fn resolve_instance(
        &self,
        node: &str,
        path: &[Value],
        site: &CallSite<'_, RuntimeContext>,
    ) -> Result<Arc<StoredInstance>, BlueprintError> {
        match site.context {
            RuntimeContext::Entity { id, hint, .. } => {
                if let Some(hint) = hint {
                    let hinted = self.storage.instance(hint)?;
                    if &*hinted.node_id == node {
                        return Ok(hinted);
                    }
                }
                match node {
                    "SELF" => self.select_instance(id, node, site),
                    "SOURCE" | "TARGET" => Err(missing_keyword_error(node, path, site.location)),
                    _ => self.select_instance(node, node, site),
                }
            }
            RuntimeContext::Request { keywords, .. } => match node {
                "SELF" | "SOURCE" | "TARGET" => match instance_id_for_keyword(keywords, node) {
                    Some(id) => self.storage.instance(id),
                    None if node == "SELF" => {
                        self.select_instance(keywords.self_node.as_deref().unwrap_or(node), node, site)
                    }
                    None => Err(missing_keyword_error(node, path, site.location)),
                },
                _ => self.select_instance(node, node, site),
            },
        }
    }

    /// Returns the node's only instance, or the one that the context selects. `reference` is the node as written in the
    /// call.
    fn select_instance(
        &self,
        node: &str,
        reference: &str,
        site: &CallSite<'_, RuntimeContext>,
    ) -> Result<Arc<StoredInstance>, BlueprintError> {
        let candidates = self.storage.instances_of(node)?;
        let found = match candidates.as_slice() {
            [] => {
                return Err(evaluation_error(
                    FunctionName::GetAttribute,
                    format!("Node {reference} has no instances."),
                ));
            }
            [only] => Some(only.clone()),
            _ => match self.by_relationship(reference, &candidates, site)? {
                Some(found) => Some(found),
                None => self
                    .by_group(&candidates, site)?
                    .or_else(|| calling_instance(&candidates, site)),
            },
        };
        found.ok_or_else(|| {
            let reason = format!(
                "More than one node instance found for node \"{reference}\". Cannot resolve a node instance \
                 unambiguously."
            );
            evaluation_error(FunctionName::GetAttribute, reason)
        })
    }

    /// Returns the only instance of the node to which `SELF` has a relationship.
    fn by_relationship(
        &self,
        node: &str,
        candidates: &[Arc<StoredInstance>],
        site: &CallSite<'_, RuntimeContext>,
    ) -> InstanceLookup {
        let RuntimeContext::Request { keywords, .. } = site.context else {
            return Ok(None);
        };
        let Some(id) = instance_id_for_keyword(keywords, "SELF") else {
            return Ok(None);
        };
        let own = self.storage.instance(id)?;
        let mut targets = own
            .relationships
            .iter()
            .filter(|(name, _)| &**name == node)
            .map(|(_, id)| id);
        let Some(first) = targets.next() else { return Ok(None) };
        if targets.any(|other| other != first) {
            return Ok(None);
        }
        let found = candidates.iter().find(|instance| instance.id == *first).cloned();
        found.map(Some).ok_or_else(|| {
            let reason = format!("'{id}' has a relationship to '{first}', which is not an instance of '{node}'");
            evaluation_error(FunctionName::GetAttribute, reason)
        })
    }

    /// Returns the only candidate that is in the same instance of the smallest scaling group that it shares with the
    /// calling instance.
    fn by_group(&self, candidates: &[Arc<StoredInstance>], site: &CallSite<'_, RuntimeContext>) -> InstanceLookup {
        let RuntimeContext::Request { keywords, .. } = site.context else {
            return Ok(None);
        };
        if let Some(id) = instance_id_for_keyword(keywords, "SELF") {
            return self.in_group_of(id, candidates);
        }
        let Some(source) = instance_id_for_keyword(keywords, "SOURCE") else {
            return Ok(None);
        };
        if let Some(found) = self.in_group_of(source, candidates)? {
            return Ok(Some(found));
        }
        match instance_id_for_keyword(keywords, "TARGET") {
            Some(target) => self.in_group_of(target, candidates),
            None => Ok(None),
        }
    }

    fn in_group_of(&self, id: &str, candidates: &[Arc<StoredInstance>]) -> InstanceLookup {
        let Some(first) = candidates.first() else {
            return Ok(None);
        };
        let own = self.enclosing_groups(&self.storage.instance(id)?)?;
        let theirs = self.enclosing_groups(first)?;
        let shared = own
            .iter()
            .find(|(name, _)| theirs.iter().any(|(other, _)| other == name));
        let Some((group, group_instance)) = shared else {
            return Ok(None);
        };
        let mut found = None;
        for instance in candidates {
            let groups = self.enclosing_groups(instance)?;
            let theirs = groups.iter().find(|(name, _)| name == group).map(|(_, id)| id);
            let theirs = theirs.ok_or_else(|| {
                let reason = format!(
                    "'{}' is not in the group '{group}', but another instance of its node is",
                    instance.id
                );
                evaluation_error(FunctionName::GetAttribute, reason)
            })?;
            if theirs == group_instance {
                if found.is_some() {
                    return Ok(None);
                }
                found = Some(instance.clone());
            }
        }
        Ok(found)
    }

    /// Returns the name and ID of every group that encloses an instance, innermost first, including the groups of its
    /// containers.
    fn enclosing_groups(&self, instance: &Arc<StoredInstance>) -> Result<Vec<(Text, Text)>, BlueprintError> {
        let mut groups = Vec::new();
        let mut current = instance.clone();
        for _ in 0..MAX_CONTAINMENT_DEPTH {
            groups.extend(current.scaling_groups.iter().cloned());
            let node = self.storage.node(&current.node_id)?;
            let Some(container) = &node.container else {
                return Ok(groups);
            };
            let target = current
                .relationships
                .iter()
                .find(|(name, _)| name == container)
                .map(|(_, id)| id);
            let target = target.ok_or_else(|| {
                let message = format!("'{}' has no relationship to its container '{container}'", current.id);
                BlueprintError::new(ErrorClass::Index, message, "")
            })?;
            current = self.storage.instance(target)?;
        }
        let reason = format!(
            "'{}' is nested in more than {MAX_CONTAINMENT_DEPTH} containers",
            instance.id
        );
        Err(evaluation_error(FunctionName::GetAttribute, reason))
    }
}

/// Returns the instance for which the request is made, if it is one of the candidates.
fn calling_instance(
    candidates: &[Arc<StoredInstance>],
    site: &CallSite<'_, RuntimeContext>,
) -> Option<Arc<StoredInstance>> {
    let RuntimeContext::Request { keywords, .. } = site.context else {
        return None;
    };
    let id = instance_id_for_keyword(keywords, "SELF")?;
    candidates.iter().find(|instance| *instance.id == *id).cloned()
}

fn missing_keyword_error(keyword: &str, path: &[Value], location: &ValuePath<'_>) -> BlueprintError {
    let formatted = python::list_literal(path);
    let reason = format!("{keyword} is missing in request context in {location} for attribute {formatted}");
    evaluation_error(FunctionName::GetAttribute, reason)
}
