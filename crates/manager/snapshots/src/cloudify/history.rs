//! Imports schedules, executions and events. Nothing starts by itself, because the old manager may still be running.

use std::collections::{HashMap, HashSet};

use uuid::Uuid;

use super::deployments::describe_part;
use super::importer::{BROKEN_REFERENCE, DUPLICATE, Importer, Index, ORPHAN};
use super::model::{
    ImportedEvent, ImportedExecution, ImportedExecutionGroup, ImportedExecutionMembership, ImportedSchedule,
};
use super::{EnabledSchedule, Result, invalid_object};

const CANCELLED: &str = "cancelled";
const FINAL_STATUSES: [&str; 3] = ["terminated", "failed", CANCELLED];
const GROUP_MEMBERS: &str = "execution_groups_executions";

impl Importer {
    pub(super) fn import_schedules(&mut self, deployments: &Index) -> Result<()> {
        let mut seen = HashSet::new();
        for row in self.spool.read::<ImportedSchedule>("execution_schedules")? {
            let mut row = row?;
            let own_tenant = &row.owner.tenant_name;
            let deployment = deployments.resolve(own_tenant, &row.deployment_id, &mut row.deployment_tenant);
            let tenant = row.deployment_tenant.as_ref().unwrap_or(own_tenant);
            let subject = describe_part("schedule", &row.id, tenant, &row.deployment_id);
            let Some(deployment) = deployment else {
                self.report.add_problem(ORPHAN, subject);
                continue;
            };
            if !seen.insert((deployment.clone(), row.id.clone())) {
                self.report.add_problem(DUPLICATE, subject);
                continue;
            }
            if tenant != own_tenant {
                let reason = "A schedule on another tenant's global deployment moves to that tenant";
                self.report.add_note(reason, subject.clone());
            }
            row.since = row.since.or(row.owner.created_at);
            if row.since.is_none() {
                return Err(invalid_object(subject, "it has no start time"));
            }
            if row.enabled {
                let reason = "Schedules are disabled: enable these once the old manager has stopped";
                self.report.add_note(reason, subject);
                self.report.enabled_schedules.push(EnabledSchedule {
                    tenant: deployment.tenant,
                    deployment: deployment.id,
                    id: row.id.clone(),
                });
            } else {
                self.report
                    .add_note("These schedules were already disabled on Cloudify", subject);
            }
            row.enabled = false;
            self.write("execution_schedules", &row)?;
        }
        Ok(())
    }

    pub(super) fn import_history(&mut self, deployments: &Index, deployment_groups: &Index) -> Result<()> {
        let group_of_execution = self.import_execution_groups(deployment_groups)?;
        let executions = self.import_executions(deployments, &group_of_execution)?;
        self.import_events("events", &executions)?;
        self.import_events("logs", &executions)
    }

    /// Returns the group of each execution that has one.
    fn import_execution_groups(&mut self, deployment_groups: &Index) -> Result<HashMap<Uuid, Uuid>> {
        let mut ids = HashSet::new();
        let mut group_of_execution = HashMap::new();
        for group in self.spool.read::<ImportedExecutionGroup>("execution_groups")? {
            let mut group = group?;
            let key = self.key("execution group", &group.owner, &group.id.to_string())?;
            if !ids.insert(group.id) {
                self.report.add_problem(DUPLICATE, key.describe("execution group"));
                continue;
            }
            let target = group.deployment_group_id.as_deref();
            if !deployment_groups.resolve_optional(&key.tenant, target, &mut group.deployment_group_tenant) {
                self.report.add_note(BROKEN_REFERENCE, key.describe("execution group"));
            }
            group_of_execution.extend(group.execution_ids.iter().map(|execution| (*execution, group.id)));
            self.write("execution_groups", &group)?;
        }
        for member in self.spool.read::<ImportedExecutionMembership>(GROUP_MEMBERS)? {
            let member = member?;
            if ids.contains(&member.group) {
                group_of_execution.insert(member.execution_id, member.group);
            }
        }
        Ok(group_of_execution)
    }

    fn import_executions(&mut self, deployments: &Index, groups: &HashMap<Uuid, Uuid>) -> Result<HashSet<Uuid>> {
        let mut ids = HashSet::new();
        for row in self.spool.read::<ImportedExecution>("executions")? {
            let mut row = row?;
            let key = self.key("execution", &row.owner, &row.id.to_string())?;
            let subject = key.describe("execution");
            if !deployments.resolve_optional(&key.tenant, row.deployment_id.as_deref(), &mut row.deployment_tenant) {
                self.report.add_note(ORPHAN, subject);
                continue;
            }
            if !ids.insert(row.id) {
                self.report.add_problem(DUPLICATE, subject);
                continue;
            }
            if !FINAL_STATUSES.contains(&row.status.as_str()) {
                if row.workflow_id != "create_snapshot" {
                    let subject = format!("{subject} ({}, {})", row.workflow_id, row.status);
                    self.report.add_note("Unfinished executions are cancelled", subject);
                }
                row.status = CANCELLED.to_owned();
            }
            row.ended_at = row.ended_at.or(row.owner.created_at);
            row.execution_group_id = groups.get(&row.id).copied();
            if row.execution_group_id.is_some() {
                self.count(GROUP_MEMBERS);
            }
            self.write("executions", &row)?;
        }
        Ok(ids)
    }

    fn import_events(&mut self, kind: &'static str, executions: &HashSet<Uuid>) -> Result<()> {
        for event in self.spool.read::<ImportedEvent>(kind)? {
            let mut event = event?;
            match event.execution_id {
                Some(id) if executions.contains(&id) => {
                    event.reported_timestamp.get_or_insert(event.timestamp);
                    self.write(kind, &event)?;
                }
                Some(id) => self.report.add_note(ORPHAN, format!("the {kind} of execution {id}")),
                None => self.report.add_general_note(
                    "The events of execution groups are left out, and those of their executions are imported",
                ),
            }
        }
        Ok(())
    }
}
