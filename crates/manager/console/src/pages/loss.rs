//! Puts into words what the manager's preview of a workflow says it may delete.

use std::collections::BTreeMap;

use conclave_model::{AffectedInstances, InstanceAction, WorkflowPreview};
use http::Method;
use serde_json::Value;

use crate::api::ApiError;
use crate::formatting::pluralize;
use crate::visitor::Visitor;

const MAX_NAMED_NODES: usize = 8;

/// Previews a request with the body of `POST /executions`.
pub(super) async fn preview(visitor: &Visitor, request: Value) -> Result<WorkflowPreview, ApiError> {
    let request = (Method::POST, "/execution-previews".into(), request);
    visitor.api.send(request).await
}

/// Returns the groups whose instances are uninstalled.
pub(super) fn deleted(groups: &[AffectedInstances]) -> impl Iterator<Item = &AffectedInstances> + Clone {
    let deletes = |action| matches!(action, InstanceAction::Remove | InstanceAction::Reinstall);
    groups.iter().filter(move |group| deletes(group.action))
}

pub(super) fn count_deleted(groups: &[AffectedInstances]) -> usize {
    deleted(groups).map(|group| group.instance_ids.len()).sum()
}

/// Returns what a workflow may delete, as the object of "This deletes".
pub(super) fn describe(preview: &WorkflowPreview) -> Option<String> {
    let certain = name_deleted(&preview.affected_instances);
    let possible = name_deleted(&preview.possibly_affected_instances);
    let possible = possible.map(|instances| format!("up to {instances} if checks or repairs fail"));
    let parts = Vec::from_iter(certain.into_iter().chain(possible));
    (!parts.is_empty()).then(|| format!("{}, with their data", parts.join(", and ")))
}

/// Names the deleted instances, such as `3 instances (2 of web, 1 of db in shop-db)`.
fn name_deleted(groups: &[AffectedInstances]) -> Option<String> {
    let mut counts = BTreeMap::<_, usize>::new();
    for group in deleted(groups) {
        *counts.entry((&group.deployment_id, &group.node_id)).or_default() += group.instance_ids.len();
    }
    let mut parts = Vec::new();
    for ((child, node), count) in counts.iter().take(MAX_NAMED_NODES) {
        let place = child.as_ref().map(|child| format!(" in {child}"));
        parts.push(format!("{count} of {node}{}", place.unwrap_or_default()));
    }
    parts.extend((counts.len() > MAX_NAMED_NODES).then(|| "and more".to_owned()));
    let total = count_deleted(groups);
    (total > 0).then(|| format!("{} ({})", pluralize(total, "instance"), parts.join(", ")))
}
