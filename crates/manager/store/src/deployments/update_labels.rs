//! Applies an update's changes to the labels of its deployment. Each step changes only the labels that the update
//! names, because users can edit the others meanwhile.

use conclave_model::Label;
use conclave_types::{ALLOW_REINSTALL_LABEL, APPROVAL_LABEL};
use tokio_postgres::types::Json;

use crate::connection::Transaction;
use crate::executions::execution_ownership::ClaimedExecution;
use crate::{PROTECTION_LABEL, StoreError};

#[derive(Debug, Clone, Copy)]
pub(super) enum UpdateStage {
    Start,
    Finish,
    Rollback,
}

struct LabelChanges {
    to_create: Vec<Label>,
    to_delete: Vec<Label>,
    /// The deployment's labels when the update started.
    at_start: Vec<Label>,
    /// The present labels of the deployment's groups, which may have changed during the update.
    of_groups: Vec<Label>,
}

fn contains(labels: &[Label], label: &Label) -> bool {
    labels
        .iter()
        .any(|other| other.key == label.key && other.value == label.value)
}

impl LabelChanges {
    fn apply(&self, stage: UpdateStage, labels: &mut Vec<Label>) {
        let mut added = self.to_create.clone();
        let mut removed = self.to_delete.clone();
        match stage {
            UpdateStage::Start => {
                // An update must not give its own reinstalls consent.
                added.retain(|label| label.key != ALLOW_REINSTALL_LABEL);
                // A key without a new value stays until the end, because uninstalled instances may still read it.
                removed.retain(|old| added.iter().any(|new| new.key == old.key));
            }
            UpdateStage::Finish => added.retain(|label| label.key == ALLOW_REINSTALL_LABEL),
            UpdateStage::Rollback => {
                std::mem::swap(&mut added, &mut removed);
                added.retain(|label| contains(&self.at_start, label));
                // Only a user ends a safeguard.
                removed.retain(|label| ![PROTECTION_LABEL, APPROVAL_LABEL].contains(&label.key.as_str()));
                removed.retain(|label| !contains(&self.at_start, label));
            }
        }
        removed.retain(|label| !contains(&self.of_groups, label));
        labels.retain(|label| !contains(&removed, label));
        added.retain(|label| !contains(labels, label));
        labels.extend(added);
    }
}

/// Changes the labels for one stage of an execution's update, which has saved the previous state. The caller has locked
/// the deployment.
pub(super) async fn apply_label_changes(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
    stage: UpdateStage,
) -> Result<(), StoreError> {
    let sql = "SELECT d.row_id, d.labels, u.labels_to_create, u.before #> '{deployment,labels}' AS at_start,
            coalesce(u.plan -> 'labels_to_delete', '[]') AS labels_to_delete,
            (SELECT coalesce(jsonb_agg(label), '[]') FROM deployment_group_members m
                JOIN deployment_groups g ON g.row_id = m.group_row_id CROSS JOIN jsonb_array_elements(g.labels) label
                WHERE m.deployment_row_id = d.row_id) AS of_groups
        FROM deployment_updates u JOIN deployments d ON d.row_id = u.deployment_row_id WHERE u.execution_id = $1";
    let row = transaction.read_one(sql, &[&claim.id.0]).await?;
    let labels_in = |column: &str| row.get::<_, Json<Vec<Label>>>(column).0;
    let changes = LabelChanges {
        to_create: labels_in("labels_to_create"),
        to_delete: labels_in("labels_to_delete"),
        at_start: labels_in("at_start"),
        of_groups: labels_in("of_groups"),
    };
    let current = labels_in("labels");
    let mut labels = current.clone();
    changes.apply(stage, &mut labels);
    if labels != current {
        let deployment: i64 = row.get("row_id");
        let sql = "UPDATE deployments SET labels = $2 WHERE row_id = $1";
        transaction.write(sql, &[&deployment, &Json(&labels)]).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &str) -> Vec<Label> {
        let label = |(key, value): (&str, &str)| Label {
            key: key.to_owned(),
            value: value.to_owned(),
            created_at: None,
            created_by: None,
        };
        pairs
            .split(' ')
            .filter_map(|pair| pair.split_once('='))
            .map(label)
            .collect()
    }

    #[test]
    fn each_stage_changes_only_the_labels_that_the_update_names() {
        let changes = LabelChanges {
            to_create: labels("env=prod csys-allow-reinstall=all csys-deletion-protection=true"),
            to_delete: labels("env=test tier=front"),
            at_start: labels("env=test tier=front"),
            of_groups: Vec::new(),
        };
        let mut started = changes.at_start.clone();
        changes.apply(UpdateStage::Start, &mut started);
        assert_eq!(started, labels("tier=front env=prod csys-deletion-protection=true"));
        started.extend(labels("team=shop"));
        for (stage, expected) in [
            (
                UpdateStage::Finish,
                "env=prod csys-deletion-protection=true team=shop csys-allow-reinstall=all",
            ),
            (
                UpdateStage::Rollback,
                "tier=front csys-deletion-protection=true team=shop env=test",
            ),
        ] {
            let mut ended = started.clone();
            changes.apply(stage, &mut ended);
            assert_eq!(ended, labels(expected), "{stage:?}");
        }
    }
}
