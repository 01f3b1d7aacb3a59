//! Routes for deployment groups, including the creation of new deployments in a group.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_runtime::{clock, spawn_blocking_future};
use conclave_services::labels::Labels;
use conclave_services::rules::DEPLOYMENTS;
use conclave_services::{DeploymentFactory, check_id};
use conclave_store::{GroupChange, GroupMembers, ListQuery, Resource, TenantUser};
use serde_json::{Map, Value};
use uuid::Uuid;

use super::deployments::{parse_create_request, remove};
use crate::body::{Body, reject_unknown_fields};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{get_resource, list_resources, query_flag};
use crate::request_schema::JsonKind::{Any, List, Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

/// The request fields that select members.
const MEMBER_FIELDS: [&str; 4] = ["deployment_ids", "deployments_from_group", "filter_id", "filter_rules"];
/// The request field that describes new deployments to create in the group.
const NEW_DEPLOYMENTS: &str = "new_deployments";
/// The fields allowed for each new deployment.
const SPECIFICATION_FIELDS: [&str; 7] = [
    "id",
    "inputs",
    "labels",
    "display_name",
    "site_name",
    "skip_plugins_validation",
    "runtime_only_evaluation",
];
/// Maximum number of new deployments per request, which is as many as clients send.
const NEW_DEPLOYMENTS_MAX: usize = 5000;
/// Number of deployments stored in one transaction. Their plans stay in memory until it commits.
const BATCH_SIZE: usize = 100;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/deployment-groups", "deployment_group_list", list)
        .lists(Resource::DEPLOYMENT_GROUPS)
        .get("/deployment-groups/{id}", "deployment_group_get", get)
        .put("/deployment-groups/{id}", "deployment_group_create", create_or_update)
        .fields(Text, &["visibility", "description", "blueprint_id"])
        .fields(Mapping, &["default_inputs"])
        .fields(List, &["labels", NEW_DEPLOYMENTS])
        .fields(Any, &MEMBER_FIELDS)
        .patch("/deployment-groups/{id}", "deployment_group_update", update_members)
        .fields(Mapping, &["add", "remove"])
        .delete("/deployment-groups/{id}", "deployment_group_delete", delete)
        .query(&["force", "recursive", "delete_logs", "delete_deployments"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::DEPLOYMENT_GROUPS, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::DEPLOYMENT_GROUPS, &id, query.as_deref()).await
}

/// Creates a group, or updates the specified fields of an existing one.
async fn create_or_update(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let reader = caller.reader()?;
    check_id("group_id", &id)?;
    let new = specifications(&body)?;
    let labels = body.get("labels").map(Labels::from_request).transpose()?;
    if let Some(labels) = &labels {
        state.resource_service.check_parents(&reader, labels).await?;
    }
    let text = |key: &str| Ok::<_, ApiError>(body.string(key)?.map(str::to_owned));
    let change = GroupChange {
        visibility: visibility::parse(&caller, body.string("visibility")?, None)?,
        description: text("description")?,
        blueprint: text("blueprint_id")?,
        default_inputs: body
            .object("default_inputs")?
            .map(|inputs| Value::Object(inputs.clone())),
        labels: labels.map(|labels| labels.to_json(&caller.principal.user.username, clock::now())),
        members: resolve_members(&state, &reader, &body).await?,
    };
    let creator = caller.principal.user.id;
    state.store.deployment_group_put(&reader, &id, creator, &change).await?;
    create_deployments(&state, &caller, &id, new).await?;
    get_resource(&state, &caller, Resource::DEPLOYMENT_GROUPS, &id, None).await
}

async fn update_members(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let reader = caller.reader()?;
    caller.modifiable(&state, Resource::DEPLOYMENT_GROUPS, &id).await?;
    let (add, remove) = (nested_body(&body, "add")?, nested_body(&body, "remove")?);
    add.allow_only(&[&MEMBER_FIELDS[..], &[NEW_DEPLOYMENTS]].concat())?;
    remove.allow_only(&MEMBER_FIELDS)?;
    let new = specifications(&add)?;
    let added = resolve_members(&state, &reader, &add).await?.unwrap_or_default();
    let removed = resolve_members(&state, &reader, &remove).await?.unwrap_or_default();
    let store = &state.store;
    store
        .deployment_group_members_change(&reader, &id, &added, &removed)
        .await?;
    create_deployments(&state, &caller, &id, new).await?;
    get_resource(&state, &caller, Resource::DEPLOYMENT_GROUPS, &id, None).await
}

/// Returns the `add` or `remove` object of a request.
fn nested_body(body: &Body, field: &str) -> Result<Body, ApiError> {
    let fields = body.object(field)?.cloned().unwrap_or_default();
    // Clients send empty lists for the options that they do not use.
    let non_empty = fields
        .into_iter()
        .filter(|(_, value)| value.as_array().is_none_or(|list| !list.is_empty()));
    Ok(Body::from(non_empty.collect::<Map<_, _>>()))
}

/// Returns the members that a request selects, or `None` if it has no member fields. A filter is resolved to the
/// deployments that match it now.
async fn resolve_members(
    state: &RestState,
    reader: &TenantUser,
    body: &Body,
) -> Result<Option<GroupMembers>, ApiError> {
    if MEMBER_FIELDS.iter().all(|field| body.get(field).is_none()) {
        return Ok(None);
    }
    let mut deployments = body.strings("deployment_ids")?.unwrap_or_default();
    let all = ListQuery::all(reader.into()).with("tenant_name", &reader.tenant);
    let mut queries = Vec::new();
    if let Some(rules) = body.get("filter_rules") {
        let rules = DEPLOYMENTS.parse_rules(rules)?;
        queries.push(ListQuery { rules, ..all.clone() });
    }
    if let Some(id) = body.string("filter_id")? {
        let mut found = all;
        DEPLOYMENTS.apply_filter(&state.store, id, &mut found).await?;
        queries.push(found);
    }
    for query in queries.iter().filter(|query| !query.rules.is_empty()) {
        let found = state.store.list(Resource::DEPLOYMENTS, query).await?.items;
        deployments.extend(
            found
                .iter()
                .filter_map(|deployment| deployment["id"].as_str().map(str::to_owned)),
        );
    }
    let of_groups = match body.get("deployments_from_group") {
        Some(Value::String(group)) => vec![group.clone()],
        _ => body.strings("deployments_from_group")?.unwrap_or_default(),
    };
    Ok(Some(GroupMembers { deployments, of_groups }))
}

/// Returns the validated specifications of the new deployments in a request.
fn specifications(body: &Body) -> Result<Vec<Value>, ApiError> {
    let new = match body.get(NEW_DEPLOYMENTS) {
        None => return Ok(Vec::new()),
        Some(Value::Array(new)) if new.len() <= NEW_DEPLOYMENTS_MAX => new.clone(),
        Some(_) => {
            return Err(ApiError::bad_request(format!(
                "{NEW_DEPLOYMENTS}: a list of at most {NEW_DEPLOYMENTS_MAX} objects is expected"
            )));
        }
    };
    new.iter()
        .try_for_each(|specification| reject_unknown_fields(specification, &SPECIFICATION_FIELDS))?;
    Ok(new)
}

/// Creates deployments from the group's default blueprint and adds them to the group.
async fn create_deployments(state: &RestState, caller: &Caller, id: &str, new: Vec<Value>) -> Result<(), ApiError> {
    if new.is_empty() {
        return Ok(());
    }
    let reader = caller.reader()?;
    let group = state
        .store
        .resource_get(Resource::DEPLOYMENT_GROUPS, &(&reader).into(), id)
        .await?;
    let blueprint = group["default_blueprint_id"].as_str();
    let blueprint = blueprint.ok_or_else(|| {
        ApiError::conflict(format!(
            "group {id} has no default blueprint for new deployments: set one first"
        ))
    })?;
    let factory = state
        .resource_service
        .deployment_factory(caller.creator()?, blueprint)
        .await?;
    let (state, caller, id) = (state.clone(), caller.clone(), id.to_owned());
    // The time grows with the number of deployments, so this work must not run on a shared worker thread.
    let task = spawn_blocking_future(async move {
        let mut number = group["creation_counter"].as_i64().unwrap_or_default();
        for specifications in new.chunks(BATCH_SIZE) {
            let mut deployments = Vec::with_capacity(specifications.len());
            for specification in specifications {
                let (name, body) = deployment_request(&group, &factory, specification, number)?;
                let new = factory.build_deployment(parse_create_request(&caller, &name, &body)?, &group["labels"]);
                deployments.push(new.await?);
                number += 1;
            }
            state.store.deployment_group_extend(&reader, &id, &deployments).await?;
        }
        Ok(())
    });
    task.await.map_err(|error| ApiError::internal(error.to_string()))?
}

/// Returns the ID of a new deployment in a group, and the body of an equivalent request to create only that deployment.
fn deployment_request(
    group: &Object,
    factory: &DeploymentFactory,
    specification: &Value,
    number: i64,
) -> Result<(String, Value), ApiError> {
    let text = |key: &str| {
        specification[key]
            .as_str()
            .filter(|text| !text.is_empty())
            .map(str::to_owned)
    };
    let (unique, count) = (Uuid::new_v4().to_string(), number.to_string());
    let (site, group_id) = (
        text("site_name").unwrap_or_default(),
        group["id"].as_str().unwrap_or_default(),
    );
    let fill = |template: String| {
        let parts = [
            ("{uuid}", &*unique),
            ("{count}", &*count),
            ("{group_id}", group_id),
            ("{blueprint_id}", factory.blueprint()),
            ("{site_name}", &*site),
        ];
        parts
            .iter()
            .fold(template, |text, (name, value)| text.replace(name, value))
    };
    let template = text("id").or_else(|| factory.setting("id_template"));
    let template = template.unwrap_or_else(|| "{group_id}-{uuid}".into());
    if text("id").is_none() && !template.contains("{uuid}") && !template.contains("{count}") {
        return Err(ApiError::conflict(format!(
            "id_template of blueprint {}: {template} would give all deployments the same ID; it must contain \
             {{uuid}} or {{count}}",
            factory.blueprint()
        )));
    }
    let mut body = specification.clone();
    let mut inputs = group["default_inputs"].as_object().cloned().unwrap_or_default();
    match &specification["inputs"] {
        Value::Null => {}
        Value::Object(overrides) => inputs.extend(overrides.clone()),
        _ => return Err(ApiError::bad_request("inputs parameter is expected to be of type dict")),
    }
    body["inputs"] = inputs.into();
    body["visibility"] = group["visibility"].clone();
    body["display_name"] = text("display_name")
        .or_else(|| factory.setting("display_name"))
        .map(fill)
        .into();
    Ok((fill(template), body))
}

/// Deletes a group, and also its deployments if `delete_deployments` is set.
async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<StatusCode, ApiError> {
    let target = caller.modifiable(&state, Resource::DEPLOYMENT_GROUPS, &id).await?;
    if query_flag(query.as_deref(), "delete_deployments") {
        caller.authorize("deployment_delete")?;
        let group = state
            .store
            .resource_get(Resource::DEPLOYMENT_GROUPS, &caller.scope(), &id)
            .await?;
        for member in group["deployment_ids"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
        {
            match remove(&state, &caller, member, query.as_deref()).await {
                // A member may already have been deleted together with its parent.
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
    }
    state.store.deployment_group_delete(&target).await?;
    Ok(StatusCode::NO_CONTENT)
}
