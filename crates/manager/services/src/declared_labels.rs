//! Computes how a deployment update changes the labels that blueprints declare. A label belongs to the blueprint if
//! the current version declares it, and neither a user nor a group has given it.

use std::collections::BTreeMap;

use conclave_blueprint::Value as PlanValue;
use conclave_blueprint::functions::contains_calls;
use conclave_model::stored::{self, DeclaredLabels};
use conclave_model::{Deployment, DeploymentGroup, Label};
use conclave_store::{COMPONENT_LABEL, DeploymentInfo, GivenValues, ListQuery, PROTECTION_LABEL, TenantScope};
use serde_json::json;

use crate::deployment_factory::evaluate_public_fields;
use crate::deployment_updates::Version;
use crate::labels::{CONSUMER_KEY, Labels, parse_key};
use crate::{Error, Result, Session};

/// The keys whose labels stay if a blueprint no longer declares them. Only a user ends a deletion protection, and the
/// others describe relations between deployments.
const KEPT_KEYS: [&str; 3] = [PROTECTION_LABEL, COMPONENT_LABEL, CONSUMER_KEY];

#[derive(Debug, Default)]
pub(crate) struct LabelChanges {
    pub(crate) added: Labels,
    pub(crate) removed: Vec<Label>,
    /// The labels that the deployment already has, and that only the new version declares.
    pub(crate) given: Vec<Label>,
}

/// What one version of a deployment declares for one key.
struct EvaluatedKey {
    labels: Result<Labels>,
    /// Whether the values come from a function that planning leaves, such as `get_capability`.
    has_calls: bool,
}

type EvaluatedKeys = BTreeMap<String, EvaluatedKey>;

pub(crate) async fn changes(
    service: &Session,
    deployment: &Deployment,
    given: &GivenValues,
    [old, new]: [&Version; 2],
) -> Result<LabelChanges> {
    let tenant = &deployment.owner.tenant_name;
    let old = evaluate(service, &old.info, &old.metadata.labels).await?;
    let new = evaluate(service, &new.info, &new.metadata.labels).await?;
    let mut changes = compare(&old, new, &deployment.labels)?;
    changes.removed.retain(|label| !given.labels.contains(label));
    if !changes.removed.is_empty() {
        for id in &deployment.deployment_groups {
            let query = ListQuery::all(TenantScope::All)
                .with("tenant_name", tenant)
                .with("id", id);
            for group in service.store.find::<DeploymentGroup>(&query).await? {
                let inherited = Labels::default().with_stored(&group.labels);
                changes.removed.retain(|label| !inherited.contains(label));
            }
        }
    }
    Ok(changes)
}

/// Evaluates each key separately, because a function that has stopped working must not hide the other labels.
async fn evaluate(service: &Session, info: &DeploymentInfo, declared: &DeclaredLabels) -> Result<EvaluatedKeys> {
    let reader = service.reader()?;
    let mut keys = EvaluatedKeys::new();
    for (key, entry) in &declared.0 {
        let section = json!({key: {"values": entry.values}});
        let labels = match evaluate_public_fields(service, &reader, info, section).await {
            Ok(section) => Labels::default().with_declared(&stored::read(&section)),
            Err(error) if error.status >= 500 => return Err(error),
            Err(error) => Err(Error::bad_request(format!("labels.{key}: {}", error.message))),
        };
        let has_calls = contains_calls(&PlanValue::from(&entry.values));
        keys.insert(key.clone(), EvaluatedKey { labels, has_calls });
    }
    Ok(keys)
}

fn compare(old: &EvaluatedKeys, new: EvaluatedKeys, current: &[Label]) -> Result<LabelChanges> {
    let mut declared = Labels::default();
    let mut added = Labels::default();
    for (key, entry) in new {
        let earlier = old.get(&key).map(|earlier| &earlier.labels);
        let labels = match (entry.labels, earlier) {
            (Ok(labels), _) => labels,
            // The update has not caused this error, so it leaves the key as it is.
            (Err(error), Some(Err(earlier))) if error.message == earlier.message => continue,
            (Err(error), _) => return Err(error),
        };
        // Such a function may have had another result earlier, which would remain beside the new one.
        let is_same_call = entry.has_calls && matches!(earlier, Some(Ok(earlier)) if *earlier == labels);
        let stored_key = parse_key(&key)?;
        if !(is_same_call && current.iter().any(|label| label.key == stored_key)) {
            added = added.with_all(&labels);
        }
        declared = declared.with_all(&labels);
    }
    let formerly_declared = Vec::from_iter(old.values().filter_map(|entry| entry.labels.as_ref().ok()));
    let was_declared = |label: &Label| formerly_declared.iter().any(|labels| labels.contains(label));
    let (mut removed, mut given): (Vec<_>, Vec<_>) = current.iter().cloned().partition(was_declared);
    given.retain(|label| declared.contains(label));
    removed.retain(|label| !declared.contains(label) && !KEPT_KEYS.contains(&label.key.as_str()));
    Ok(LabelChanges {
        added: added.without(current),
        removed,
        given,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(key: &str, value: &str) -> Labels {
        let declared = stored::read(&json!({key: {"values": [value]}}));
        Labels::default().with_declared(&declared).unwrap()
    }

    /// Returns a version whose label `region` comes from a function with this result.
    fn region(result: Result<&str, &str>) -> EvaluatedKeys {
        let entry = EvaluatedKey {
            labels: result.map(|value| labels("region", value)).map_err(Error::bad_request),
            has_calls: true,
        };
        EvaluatedKeys::from([("region".to_owned(), entry)])
    }

    #[test]
    fn a_label_from_a_function_changes_only_if_the_update_changes_its_result() {
        let current = labels("region", "east").created_by("admin");
        for result in [Ok("east"), Ok("changed elsewhere"), Err("no such secret")] {
            let changes = compare(&region(result), region(result), &current).unwrap();
            assert_eq!((changes.added, changes.removed), Default::default(), "{result:?}");
        }
        let changes = compare(&region(Ok("east")), region(Ok("west")), &current).unwrap();
        assert_eq!(
            (&changes.added, &changes.removed),
            (&labels("region", "west"), &current)
        );
        assert!(compare(&region(Ok("east")), region(Err("no such secret")), &current).is_err());
    }
}
