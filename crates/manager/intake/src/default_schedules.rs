//! What an update does to the schedules that blueprints declare.

use conclave_blueprint::Value as PlanValue;
use conclave_executor::{Outlook, UpdateOrder};
use conclave_runtime::clock;
use conclave_store::{ListQuery, Resource, TenantScope};
use serde_json::{Value, json};

use crate::Intake;
use crate::error::IntakeError;
use crate::schedule::declared;

async fn written(intake: &Intake, tenant: &str, blueprint: &Value) -> Result<Value, IntakeError> {
    let plan = intake.plan(tenant, blueprint.as_str().unwrap_or_default()).await?;
    Ok(PlanValue::from(plan.deployment_settings).to_json()["default_schedules"].take())
}

/// Those that are made, as rows, and the ids of those that go. One that both blueprints declare alike stays as users have left it.
pub(crate) async fn changes(
    intake: &Intake,
    order: &UpdateOrder,
    now: &Value,
    outlook: &Outlook,
) -> Result<(Vec<Value>, Vec<String>), IntakeError> {
    let (tenant, blueprint, plan) = (&order.reader.tenant, &order.parameters["blueprint_id"], outlook.plan());
    if *blueprint == now["blueprint_id"] {
        return Ok(Default::default());
    }
    let (old, new) = (
        written(intake, tenant, &now["blueprint_id"]).await?,
        written(intake, tenant, blueprint).await?,
    );
    let mut made = declared(&plan["deployment_settings"], &plan["workflows"], clock::now())?;
    made.retain(|(id, _)| old[id] != new[id]);
    let own = ListQuery::all(TenantScope::All)
        .with("tenant_name", tenant)
        .with("deployment_id", &order.deployment);
    let there = intake.store.list(Resource::SCHEDULES, &own).await?.items;
    let there = there.iter().filter_map(|schedule| schedule["id"].as_str());
    let gone: Vec<String> = there.filter(|id| old[id] != new[id]).map(str::to_owned).collect();
    if let Some(id) = gone.iter().find(|id| old[id].is_null()) {
        let message = format!(
            "blueprint {blueprint} declares a schedule `{id}`, but the deployment already has a schedule with that \
             name: delete it first"
        );
        return Err(IntakeError::Blueprint { message, faults: None });
    }
    let rows = made.into_iter().map(|(id, terms)| json!({
        "id": id, "workflow": terms.workflow, "parameters": terms.parameters, "execution_arguments": terms.arguments,
        "since": terms.since, "until": terms.until, "recurrence": terms.rule["recurrence"], "count": terms.rule["count"],
        "weekdays": terms.rule["weekdays"], "rule": terms.rule, "slip": terms.slip, "stop_on_fail": terms.stop_on_fail,
        "enabled": terms.enabled, "next_occurrence": terms.next,
    }));
    Ok((rows.collect(), gone))
}
