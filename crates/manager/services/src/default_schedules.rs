//! Computes how a deployment update changes the default schedules that blueprints declare.

use conclave_executor::UpdateDeploymentRequest;
use conclave_model::stored::{DeclaredSettings, PlanMetadata};
use conclave_model::{Deployment, ErrorCode, Schedule, ScheduleId};
use conclave_runtime::clock;
use conclave_schedules::Rule;
use conclave_store::{ListQuery, ScheduleSpec, TenantScope};
use serde_json::{Value, json};

use crate::schedule_spec::parse_default_schedules;
use crate::{Error, Result, Session};

/// Returns the rows of the schedules to create and the IDs of the schedules to delete. A schedule that both versions
/// declare identically, with their inputs substituted, is left as it is, including any changes made by users.
pub(crate) async fn changes(
    service: &Session,
    request: &UpdateDeploymentRequest,
    deployment: &Deployment,
    old_settings: &DeclaredSettings,
    plan: &PlanMetadata,
) -> Result<(Vec<Value>, Vec<String>)> {
    let tenant = &request.reader.tenant;
    let blueprint = request
        .parameters
        .blueprint_id
        .as_ref()
        .unwrap_or(&deployment.blueprint_id);
    let old = &old_settings.default_schedules;
    let new = &plan.deployment_settings.default_schedules;
    if old == new {
        return Ok(Default::default());
    }
    let has_workflow = |name: &str| plan.workflows.contains_key(name);
    let is_changed = |id: &str| old.get(id) != new.get(id);
    let mut created = parse_default_schedules(&plan.deployment_settings, has_workflow, clock::now())?;
    created.retain(|(id, _)| is_changed(id));
    let query = ListQuery::all(TenantScope::All)
        .with("tenant_name", tenant)
        .with("deployment_id", &request.deployment);
    let existing = service.store.find::<Schedule>(&query).await?;
    let existing = existing.iter().map(|schedule| &*schedule.id);
    let deleted: Vec<String> = existing.filter(|id| is_changed(id)).map(str::to_owned).collect();
    if let Some(id) = deleted.iter().find(|id| !old.contains_key(*id)) {
        let message = format!(
            "blueprint {blueprint} declares a schedule `{id}`, but the deployment already has a schedule with that \
             name: delete it first"
        );
        return Err(Error::new(ErrorCode::InvalidBlueprint, message));
    }
    if !created.is_empty() && !service.may_arrange_workflows(&deployment.labels).await? {
        for (_, schedule) in &mut created {
            schedule.enabled = false;
        }
    }
    let rows = created.iter().map(|(id, spec)| schedule_row(id, spec));
    Ok((rows.collect::<Result<_>>()?, deleted))
}

fn schedule_row(id: &ScheduleId, spec: &ScheduleSpec) -> Result<Value> {
    let (recurrence, count, weekdays) = match serde_json::from_value(spec.rule.clone())? {
        Rule::Repeated {
            recurrence,
            count,
            weekdays,
        } => (recurrence, count, weekdays),
        Rule::Calendar { .. } => (None, None, None),
    };
    Ok(json!({
        "id": id, "workflow": spec.workflow, "parameters": spec.parameters, "execution_arguments": spec.arguments,
        "since": spec.since, "until": spec.until, "recurrence": recurrence, "count": count, "weekdays": weekdays,
        "rule": spec.rule, "slip": spec.slip, "stop_on_fail": spec.stop_on_fail, "enabled": spec.enabled,
        "next_occurrence": spec.next,
    }))
}
