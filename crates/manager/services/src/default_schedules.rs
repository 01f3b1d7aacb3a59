//! Computes how a deployment update changes the default schedules that blueprints declare.

use conclave_blueprint::Value as PlanValue;
use conclave_executor::{UpdateDeploymentRequest, UpdatePlan};
use conclave_model::{BlueprintId, Deployment, ErrorCode, Schedule, TenantName};
use conclave_runtime::clock;
use conclave_store::{ListQuery, TenantScope};
use serde_json::{Value, json};

use crate::schedule_spec::parse_default_schedules;
use crate::{Error, Result, Services};

async fn declared_schedules(service: &Services, tenant: &TenantName, blueprint: &BlueprintId) -> Result<Value> {
    let plan = service.plan(tenant, blueprint).await?;
    Ok(PlanValue::from(plan.deployment_settings).to_json()["default_schedules"].take())
}

/// Returns the rows of the schedules to create and the IDs of the schedules to delete. A schedule that both blueprints
/// declare identically is left as it is, including any changes made by users.
pub(crate) async fn changes(
    service: &Services,
    request: &UpdateDeploymentRequest,
    deployment: &Deployment,
    update_plan: &UpdatePlan,
) -> Result<(Vec<Value>, Vec<String>)> {
    let tenant = &request.reader.tenant;
    let blueprint = request
        .parameters
        .blueprint_id
        .as_ref()
        .unwrap_or(&deployment.blueprint_id);
    let plan = update_plan.plan();
    if *blueprint == deployment.blueprint_id {
        return Ok(Default::default());
    }
    let old = declared_schedules(service, tenant, &deployment.blueprint_id).await?;
    let new = declared_schedules(service, tenant, blueprint).await?;
    let mut created = parse_default_schedules(&plan["deployment_settings"], &plan["workflows"], clock::now())?;
    created.retain(|(id, _)| old[id.as_str()] != new[id.as_str()]);
    let query = ListQuery::all(TenantScope::All)
        .with("tenant_name", tenant)
        .with("deployment_id", &request.deployment);
    let existing = service.store.find::<Schedule>(&query).await?;
    let existing = existing.iter().map(|schedule| &*schedule.id);
    let deleted: Vec<String> = existing.filter(|id| old[id] != new[id]).map(str::to_owned).collect();
    if let Some(id) = deleted.iter().find(|id| old[id].is_null()) {
        let message = format!(
            "blueprint {blueprint} declares a schedule `{id}`, but the deployment already has a schedule with that \
             name: delete it first"
        );
        return Err(Error::new(ErrorCode::InvalidBlueprint, message));
    }
    let rows = created.into_iter().map(|(id, spec)| json!({
        "id": id, "workflow": spec.workflow, "parameters": spec.parameters, "execution_arguments": spec.arguments,
        "since": spec.since, "until": spec.until, "recurrence": spec.rule["recurrence"], "count": spec.rule["count"],
        "weekdays": spec.rule["weekdays"], "rule": spec.rule, "slip": spec.slip, "stop_on_fail": spec.stop_on_fail,
        "enabled": spec.enabled, "next_occurrence": spec.next,
    }));
    Ok((rows.collect(), deleted))
}
