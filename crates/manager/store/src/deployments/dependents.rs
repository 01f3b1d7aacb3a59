//! Finds the deployments that depend on a deployment, and so keep it from being interrupted or deleted
//! (docs/applications/composition.md#values-of-other-deployments).

use conclave_model::{DeploymentId, Username};
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::executions::execution_states::{ENDED, INACTIVE};
use crate::users::access::{id_if_visible, row_visible_condition};
use crate::users::authority::Bookkeeping;
use crate::{ClaimedExecution, Store, StoreError};

/// Maximum number of children, and of other dependents, that an error message lists.
const MAX_LISTED: i64 = 3;

/// An action that takes a deployment away from its dependents.
pub(crate) struct Interruption<'a> {
    pub(crate) deployment_row: i64,
    pub(crate) deployment: &'a DeploymentId,
    pub(crate) user: &'a Username,
    /// Whether a refusal becomes an execution's error, which other users of the tenant can read.
    pub(crate) is_refusal_stored: bool,
    /// The workflow, or `None` for the deployment's deletion.
    pub(crate) workflow: Option<&'a str>,
    /// Whether the action is known to remove the deployment's resources.
    pub(crate) is_removal: bool,
    /// Whether the action removes the deployment's children too.
    pub(crate) with_children: bool,
    /// The execution that has requested the action, followed by those that have requested that one.
    /// It is `None` for an execution whose request has not recorded that.
    pub(crate) requesters: Option<&'a [Uuid]>,
    /// The execution group, whose request has also named its other members.
    pub(crate) group: Option<Uuid>,
}

/// The dependents that block an [`Interruption`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dependents {
    pub(crate) message: String,
    /// Whether each of them has an unfinished execution that may end its dependency.
    pub(crate) may_all_leave: bool,
}

/// SQL expressions for the fields of an [`Interruption`].
struct InterruptionSql {
    deployment_row: &'static str,
    user: &'static str,
    workflow: &'static str,
    is_removal: &'static str,
    with_children: &'static str,
    requesters: &'static str,
    group: &'static str,
}

/// SQL condition: the source of dependency `i` has the target `t` as a component.
const IS_PARENT: &str = "EXISTS (SELECT FROM inter_deployment_dependencies p
    WHERE p.source_row_id = i.source_row_id AND p.target_id = t.id AND p.dependency_creator LIKE 'component.%')";

/// SQL condition: the parent labels lead from the source `s` to the target `t`.
const IS_DESCENDANT: &str = "EXISTS (WITH RECURSIVE ancestors (id) AS (
        SELECT s.id WHERE s.tenant_name = t.tenant_name
        UNION SELECT label ->> 'value' FROM ancestors a
            JOIN deployments d ON d.tenant_name = t.tenant_name AND d.id = a.id, jsonb_array_elements(d.labels) label
        WHERE label ->> 'key' = 'csys-obj-parent')
    SELECT FROM ancestors WHERE id = t.id)";

/// SQL condition: the source `s` has a `client` with credentials of its own. The requests of such an operation name no
/// execution.
const HAS_CLIENT: &str = "(EXISTS (SELECT FROM nodes n WHERE n.deployment_row_id = s.row_id
        AND (n.properties -> 'client' NOT IN ('{}', 'null') OR n.operations @? '$.*.inputs.client'))
    OR EXISTS (SELECT FROM node_instances n WHERE n.deployment_row_id = s.row_id AND n.runtime_properties ? 'client'))";

/// Returns the `FROM` and `WHERE` clauses for the blocking dependencies `i` of sources `s` on the deployment `t`.
fn blocking_dependencies(action: &InterruptionSql) -> String {
    let InterruptionSql {
        deployment_row,
        user,
        workflow,
        is_removal,
        with_children,
        requesters,
        group,
    } = action;
    // A blueprint can name any deployment, so a dependency counts only if its creator can see the target.
    let creator = "(SELECT u.username FROM users u WHERE u.id = i.created_by)";
    let creator_sees_target = row_visible_condition("t", "i.tenant_name", creator);
    // A component acts as the creator of its execution, or as the user in `client`, who has created the child.
    let may_be_parents_request = format!(
        "{IS_PARENT} AND ({requesters}::uuid[] IS NULL OR {HAS_CLIENT})
            AND EXISTS (SELECT FROM users u WHERE u.username = {user} AND u.id IN (x.created_by, t.created_by))"
    );
    let may_be_consumers_request = format!(
        "x.status NOT IN {INACTIVE} AND {IS_INTERRUPTING} AND EXISTS (SELECT FROM nodes n
            WHERE n.deployment_row_id = s.row_id AND n.properties -> 'client' ->> 'username' = {user})"
    );
    let is_requester = format!(
        "EXISTS (SELECT FROM executions x WHERE x.deployment_row_id = s.row_id AND x.status NOT IN {ENDED}
            AND x.status <> 'scheduled'
            AND (x.id = ANY({requesters}) OR {may_be_parents_request} OR {may_be_consumers_request}))"
    );
    let has_succeeded_in_group = format!(
        "EXISTS (SELECT FROM executions x
            WHERE x.deployment_row_id = s.row_id AND x.execution_group_id = {group} AND x.status = 'terminated')"
    );
    // A parent orders the workflows of its components itself.
    let is_requesters_component = format!(
        "EXISTS (SELECT FROM executions x JOIN inter_deployment_dependencies p ON p.source_row_id = x.deployment_row_id
            WHERE x.id = ANY({requesters}) AND x.status NOT IN {ENDED} AND p.dependency_creator LIKE 'component.%'
                AND p.tenant_name = s.tenant_name AND p.target_id = s.id)"
    );
    let is_parent_on_other_manager = "s.row_id IS NULL AND i.dependency_creator LIKE 'component.%'";
    let is_uninstalled_reader = "i.dependency_creator LIKE '%.get_capability' AND s.row_id IS NOT NULL
        AND NOT EXISTS (SELECT FROM node_instances n
            WHERE n.deployment_row_id = s.row_id AND n.state NOT IN ('uninitialized', 'deleted'))
        AND NOT EXISTS (SELECT FROM executions x WHERE x.deployment_row_id = s.row_id AND x.workflow_id = 'install'
            AND x.status IN ('pending', 'started') AND NOT x.is_dry_run)";
    format!(
        "FROM deployments t JOIN inter_deployment_dependencies i ON i.target_id = t.id
            AND (i.tenant_name = t.tenant_name OR t.visibility = 'global')
        LEFT JOIN deployments s ON s.row_id = i.source_row_id
        WHERE t.row_id = {deployment_row} AND i.source_row_id IS DISTINCT FROM t.row_id AND {creator_sees_target}
            AND NOT {is_requester} AND NOT {has_succeeded_in_group} AND NOT ({is_parent_on_other_manager})
            AND NOT ({with_children} AND {IS_DESCENDANT}) AND ({is_removal} OR NOT {is_requesters_component})
            AND NOT ({workflow} IS NOT DISTINCT FROM 'uninstall' AND {is_uninstalled_reader})"
    )
}

/// SQL condition: execution `x` interrupts the service of its deployment, as an uninstall does.
const IS_INTERRUPTING: &str =
    "EXISTS (SELECT FROM execution_admissions own WHERE own.execution_id = x.id AND own.respects_dependents)";

/// Returns SQL for whether the source `s` may be about to end its dependency, through its own execution or that of a
/// deployment which has it as a component. Nothing waits for a requester, or for a deployment that contains the target
/// `t` or that the target depends on, because that execution can itself be waiting for the target.
fn may_leave(requesters: &str) -> String {
    let with_containers = |name: &str, deployment: &str| {
        format!(
            "{name} (row_id, id) AS (SELECT {deployment}.row_id, {deployment}.id
                UNION SELECT d.row_id, d.id FROM {name} part
                    JOIN inter_deployment_dependencies p ON p.tenant_name = {deployment}.tenant_name
                        AND p.target_id = part.id AND p.dependency_creator LIKE 'component.%'
                    JOIN deployments d ON d.row_id = p.source_row_id)"
        )
    };
    format!(
        "EXISTS (WITH RECURSIVE {}, {}, used (id) AS (
                SELECT t.id
                UNION SELECT further.target_id FROM used
                    JOIN deployments d ON d.tenant_name = t.tenant_name AND d.id = used.id
                    JOIN inter_deployment_dependencies further ON further.source_row_id = d.row_id)
            SELECT FROM sources JOIN executions x ON x.deployment_row_id = sources.row_id
            WHERE x.status NOT IN {ENDED} AND x.status <> 'scheduled' AND {IS_INTERRUPTING}
                AND x.id <> ALL({requesters})
                AND NOT EXISTS (SELECT FROM targets WHERE targets.row_id = sources.row_id)
                AND NOT EXISTS (SELECT FROM used WHERE used.id = sources.id))",
        with_containers("sources", "s"),
        with_containers("targets", "t"),
    )
}

/// Returns SQL for whether an execution would install a reader of capabilities while their deployment is being
/// uninstalled. The arguments are SQL too. The consumer of an on-demand resource waits in its own operation instead.
pub(crate) fn is_provider_being_removed(deployment_row: &str, workflow: &str) -> String {
    format!(
        "({workflow} = 'install' AND EXISTS (SELECT FROM inter_deployment_dependencies i
            JOIN deployments t ON t.id = i.target_id AND (t.tenant_name = i.tenant_name OR t.visibility = 'global')
            JOIN executions x ON x.deployment_row_id = t.row_id AND x.status NOT IN {INACTIVE}
            WHERE i.source_row_id = {deployment_row} AND i.dependency_creator LIKE '%.get_capability'
                AND t.row_id <> i.source_row_id AND x.workflow_id = 'uninstall' AND NOT x.is_dry_run
                AND NOT t.labels @> '[{{\"key\": \"csys-obj-type\", \"value\": \"on-demand-resource\"}}]' OFFSET 0))"
    )
}

/// Returns SQL for whether the queued execution `e` waits for an execution of one of its dependents.
pub(crate) fn waits_for_dependents() -> String {
    let dependencies = blocking_dependencies(&InterruptionSql {
        deployment_row: "e.deployment_row_id",
        user: "(SELECT username FROM users WHERE id = e.created_by)",
        workflow: "e.workflow_id",
        is_removal: "e.workflow_id = 'uninstall'",
        with_children: "e.workflow_id = 'uninstall' AND e.parameters @> '{\"recursive\": true}'",
        requesters: "admission.requesters",
        group: "e.execution_group_id",
    });
    format!(
        "EXISTS (SELECT FROM execution_admissions admission
            WHERE admission.execution_id = e.id AND admission.respects_dependents
                AND EXISTS (SELECT {dependencies} AND {} OFFSET 0) OFFSET 0)",
        may_leave("admission.requesters")
    )
}

impl Store {
    /// Checks that no other deployment depends on that of a running execution, unless the user has forced it.
    ///
    /// # Errors
    /// [`StoreError::InUse`], which names the dependents.
    pub async fn dependents_check(&self, claim: &ClaimedExecution, with_children: bool) -> Result<(), StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let unforced = "SELECT a.requesters FROM executions e
            LEFT JOIN execution_admissions a ON a.execution_id = e.id
            WHERE e.id = $1 AND NOT e.is_forced
                AND NOT (e.workflow_id = 'update' AND e.parameters @> '{\"force\": true}')";
        if let Some(row) = transaction.read_opt(unforced, &[&claim.id.0]).await? {
            let requesters: Option<Vec<Uuid>> = row.get(0);
            let removal = Interruption {
                deployment_row: claim.deployment_row_id,
                deployment: &claim.deployment,
                user: &claim.creator,
                is_refusal_stored: true,
                workflow: Some(&claim.workflow),
                is_removal: true,
                with_children,
                requesters: requesters.as_deref(),
                // A consumer that the group has installed again still needs these resources.
                group: None,
            };
            removal.reject_if_depended_on(&transaction).await?;
        }
        transaction.commit_read().await
    }
}

impl Interruption<'_> {
    pub(crate) async fn reject_if_depended_on(&self, transaction: &Transaction<'_>) -> Result<(), StoreError> {
        match self.dependents(transaction).await? {
            Some(dependents) => Err(StoreError::InUse(dependents.message)),
            None => Ok(()),
        }
    }

    pub(crate) async fn dependents(&self, transaction: &Transaction<'_>) -> Result<Option<Dependents>, StoreError> {
        let mut descriptions = self.children(transaction).await?;
        let mut may_all_leave = descriptions.is_empty();
        for (description, may_leave) in self.consumers(transaction).await? {
            descriptions.push(description);
            may_all_leave &= may_leave;
        }
        if descriptions.is_empty() {
            return Ok(None);
        }
        let numbered = (1..)
            .zip(descriptions)
            .map(|(number, text)| format!("[{number}] {text}"));
        let list = Vec::from_iter(numbered).join("\n");
        let deployment = self.deployment;
        let message = match self.workflow {
            Some(workflow) => format!(
                "Can't execute workflow `{workflow}` on deployment {deployment} - \
                 existing installations depend on it:\n{list}"
            ),
            None => format!(
                "Can't delete deployment {deployment} - the following existing installations depend on it:\n{list}"
            ),
        };
        Ok(Some(Dependents { message, may_all_leave }))
    }

    /// Describes the deployments that have this one as their parent. Its own components do not block a workflow.
    async fn children(&self, transaction: &Transaction<'_>) -> Result<Vec<String>, StoreError> {
        if self.with_children {
            return Ok(Vec::new());
        }
        let child = id_if_visible("c", "t.tenant_name", &reader_of_refusal("$4", "$5"));
        let sql = format!(
            "SELECT {child} FROM deployments t
            JOIN deployments c ON c.tenant_name = t.tenant_name AND c.row_id <> t.row_id
                AND c.labels @> jsonb_build_array(jsonb_build_object('key', 'csys-obj-parent', 'value', t.id))
            WHERE t.row_id = $1 AND NOT ($3 AND EXISTS (SELECT FROM inter_deployment_dependencies i
                WHERE i.source_row_id = $1 AND i.target_id = c.id AND i.dependency_creator LIKE 'component.%'))
            ORDER BY c.created_at LIMIT $2"
        );
        let is_workflow = self.workflow.is_some();
        let rows = transaction
            .read(
                &sql,
                &[
                    &self.deployment_row,
                    &MAX_LISTED,
                    &is_workflow,
                    self.user,
                    &self.is_refusal_stored,
                ],
            )
            .await?;
        let parent = self.deployment;
        let describe = |child: &str| format!("Deployment `{parent}` is the parent of deployment {child}");
        Ok(rows.iter().map(|row| describe(row.get(0))).collect())
    }

    /// Describes the deployments that use this one, each with whether it may leave. Those that stay come first.
    async fn consumers(&self, transaction: &Transaction<'_>) -> Result<Vec<(String, bool)>, StoreError> {
        let dependencies = blocking_dependencies(&InterruptionSql {
            deployment_row: "$1",
            user: "$2",
            workflow: "$3::text",
            is_removal: "$8",
            with_children: "$7",
            requesters: "$4",
            group: "$5",
        });
        let is_visible = row_visible_condition("s", "t.tenant_name", &reader_of_refusal("$2", "$9"));
        let sql = format!(
            "SELECT substring(i.dependency_creator FROM '^[^.]*[.]?[^.]*'), CASE WHEN {is_visible} THEN s.id
                WHEN s.id IS NULL AND i.tenant_name = t.tenant_name THEN 'EXTERNAL:' || i.external_source::text END,
                bool_and({})
            {dependencies} GROUP BY 1, 2 ORDER BY 3, min(i.created_at), 1, 2 LIMIT $6",
            may_leave("$4")
        );
        let parameters: [&(dyn ToSql + Sync); 9] = [
            &self.deployment_row,
            self.user,
            &self.workflow,
            &self.requesters,
            &self.group,
            &MAX_LISTED,
            &self.with_children,
            &self.is_removal,
            &self.is_refusal_stored,
        ];
        let rows = transaction.read(&sql, &parameters).await?;
        let consumer = |row: &tokio_postgres::Row| (describe_consumer(row.get(0), row.get(1)), row.get(2));
        Ok(rows.iter().map(consumer).collect())
    }
}

/// Returns SQL for the user whose view a refusal has. A stored one names no private deployment, unless the target `t`
/// and therefore its executions are private too.
fn reader_of_refusal(user: &str, is_stored: &str) -> String {
    format!("(CASE WHEN {is_stored} AND t.visibility <> 'private' THEN '' ELSE {user}::text END)")
}

/// Describes for an error message which deployment is the dependent, and in which node.
fn describe_consumer(creator: &str, source: Option<&str>) -> String {
    let Some(source) = source else {
        return "A deployment that you cannot see uses the current deployment".into();
    };
    let mut parts = creator.split('.');
    let kind = parts.next().unwrap_or_default();
    let node = parts.next().unwrap_or("<unknown node>");
    let uses = match kind {
        "component" => "contains",
        "sharedresource" => "uses a shared resource from",
        _ => "uses capabilities of",
    };
    format!("Deployment `{source}` {uses} the current deployment in its node `{node}`")
}
