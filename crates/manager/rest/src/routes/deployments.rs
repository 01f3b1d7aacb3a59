//! Routes for deployments and their outputs.

use axum::Json;
use axum::extract::{OriginalUri, Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_blueprint::functions::EvaluationContext;
use conclave_executor::{DeploymentData, Section};
use conclave_runtime::{clock, spawn_blocking_future};
use conclave_services::labels::Labels;
use conclave_services::{CreateDeploymentRequest, check_id, display_name};
use conclave_store::{DeploymentChange, Resource};
use serde_json::{Map, Value, json};

use super::blueprints::tenant_of;
use super::secrets::resolve_owner;
use crate::body::{Body, parse_bool};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, get_resource, query_flag, query_pairs, select_fields};
use crate::request_schema::JsonKind::{Any, Boolean, List, Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

const SKIP_PLUGINS: &str = "skip_plugins_validation";

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/deployments", "deployment_list", list)
        .lists(Resource::DEPLOYMENTS)
        .put("/deployments/{id}", "deployment_create", create)
        .fields(Text, &["blueprint_id", "display_name", "site_name", "visibility"])
        .fields(Mapping, &["inputs"])
        .fields(List, &["labels"])
        .fields(
            Boolean,
            &[
                "private_resource",
                SKIP_PLUGINS,
                "runtime_only_evaluation",
                "auto_correct_types",
            ],
        )
        .query(&["async_create", "private_resource"])
        .get("/deployments/{id}", "deployment_get", get)
        .patch("/deployments/{id}", "deployment_update", update)
        .fields(Text, &["display_name", "creator"])
        .fields(List, &["labels"])
        .delete("/deployments/{id}", "deployment_delete", delete)
        .query(&[
            "force",
            "recursive",
            "delete_logs",
            "ignore_live_nodes",
            "delete_db_mode",
        ])
        .get("/deployments/{id}/outputs", "deployment_modification_outputs", outputs)
        .get(
            "/deployments/{id}/capabilities",
            "deployment_capabilities",
            capabilities,
        )
        .patch(
            "/deployments/{id}/set-visibility",
            "deployment_set_visibility",
            set_visibility,
        )
        .fields(Text, &["visibility"])
        .post("/deployments/{id}/set-site", "deployment_set_site", set_site)
        .fields(Text, &["site_name"])
        .fields(Boolean, &["detach_site"])
        .post("/evaluate/functions", "functions_evaluate", evaluate)
        .fields(Text, &["deployment_id"])
        .fields(Mapping, &["context"])
        .fields(Any, &["payload"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let params = ListParams::parse(Resource::DEPLOYMENTS, caller.scope(), query.as_deref())?;
    let render = params.includes("workflows").then_some(with_workflow_list as _);
    params.respond_as(&state.store, Resource::DEPLOYMENTS, render).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let (mut object, query) = (get_deployment(&state, &caller, &id).await?, query.as_deref());
    if query_flag(query, "include_workdir") {
        return Err(ApiError::bad_request(
            "this manager does not support include_workdir: download the files from \
             /resources/deployments/TENANT/ID/?archive=true",
        ));
    }
    let direct_children_only =
        |(name, value): &(String, String)| name == "all_sub_deployments" && value.eq_ignore_ascii_case("false");
    if query_pairs(query).iter().any(direct_children_only) {
        let (environments, services) = state.store.deployment_children_count(tenant_of(&object), &id).await?;
        object["sub_environments_count"] = environments.into();
        object["sub_services_count"] = services.into();
    }
    Ok(Json(select_fields(query, object)?))
}

/// Returns a deployment that the caller can see, with all of its fields.
async fn get_deployment(state: &RestState, caller: &Caller, id: &str) -> Result<Object, ApiError> {
    let Json(object) = get_resource(state, caller, Resource::DEPLOYMENTS, id, None).await?;
    let (tenant, mut object) = (tenant_of(&object).to_owned(), with_workflow_list(object));
    for workflow in object["workflows"].as_array_mut().into_iter().flatten() {
        workflow["is_available"] = conclave_executor::violated_availability_rule(&state.store, &tenant, id, workflow)
            .await?
            .is_none()
            .into();
    }
    Ok(object)
}

/// Converts a deployment's stored map of workflows to a list of objects. This also applies to lists of deployments: the
/// 7.0.5 client cannot read the map, regardless of what older managers returned there.
pub(super) fn with_workflow_list(mut object: Value) -> Value {
    let workflows = object["workflows"]
        .as_object_mut()
        .map(std::mem::take)
        .unwrap_or_default();
    let rendered = workflows.into_iter().map(|(name, mut workflow)| {
        workflow["name"] = name.into();
        render_workflow(workflow)
    });
    object["workflows"] = rendered.collect();
    object
}

/// Converts a stored workflow, with its name added, to its API representation.
pub(super) fn render_workflow(mut workflow: Value) -> Value {
    let is_available = workflow["availability_rules"]["available"] != false;
    let fields = [
        "name",
        "plugin",
        "operation",
        "parameters",
        "is_cascading",
        "availability_rules",
    ];
    let taken = fields.map(|field| (field, workflow[field].take()));
    taken
        .into_iter()
        .chain([("is_available", is_available.into())])
        .collect()
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    OriginalUri(uri): OriginalUri,
    Json(mut body): Json<Value>,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    check_id("deployment_id", &id)?;
    if query_flag(uri.query(), "private_resource") {
        body["private_resource"] = true.into();
    }
    // Clients of older API versions cannot request this option.
    if body.is_object() && body[SKIP_PLUGINS].is_null() && !uri.path().starts_with("/api/v3.1/") {
        body[SKIP_PLUGINS] = true.into();
    }
    let blueprint = body["blueprint_id"].as_str().filter(|id| !id.is_empty());
    let blueprint = blueprint.ok_or_else(|| ApiError::bad_request("blueprint_id is missing from json request body"))?;
    let factory = state
        .resource_service
        .deployment_factory(caller.creator()?, blueprint)
        .await?;
    // The time grows with the size of the plan, so this work must not run on a shared worker thread.
    let task = spawn_blocking_future(async move {
        let new = factory
            .build_deployment(parse_create_request(&caller, &id, &body)?, &Value::Null)
            .await?;
        state.store.deployment_create(&new).await?;
        Ok((StatusCode::CREATED, Json(get_deployment(&state, &caller, &id).await?)))
    });
    task.await?
}

/// Parses the body of a request to create a deployment.
pub(super) fn parse_create_request(
    caller: &Caller,
    id: &str,
    body: &Value,
) -> Result<CreateDeploymentRequest, ApiError> {
    let text = |key: &str| match &body[key] {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
        other => Err(ApiError::bad_request(format!(
            "{key}: a string is expected, not {other}"
        ))),
    };
    let is_private = parse_bool(body, "private_resource")?;
    let requested = body["visibility"].as_str().filter(|_| !is_private);
    Ok(CreateDeploymentRequest {
        id: id.to_owned(),
        display_name: text("display_name")?,
        visibility: visibility::parse(caller, requested, is_private.then_some(true))?.unwrap_or_default(),
        site: text("site_name")?,
        inputs: match &body["inputs"] {
            Value::Null => Map::new(),
            Value::Object(inputs) => inputs.clone(),
            _ => return Err(ApiError::bad_request("inputs parameter is expected to be of type dict")),
        },
        labels: Labels::from_request(&body["labels"])?,
        skip_plugins_validation: parse_bool(body, SKIP_PLUGINS)?,
        runtime_only_evaluation: parse_bool(body, "runtime_only_evaluation")?,
        auto_correct_types: parse_bool(body, "auto_correct_types")?,
    })
}

/// Updates the editable fields of a deployment: labels (replaced as a set), display name and owner. Other fields
/// require a deployment update.
async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let editable_fields = ["labels", "display_name", "creator"];
    let target = caller.modifiable(&state, Resource::DEPLOYMENTS, &id).await?;
    if editable_fields.iter().all(|field| body.get(field).is_none()) {
        return Err(ApiError::bad_request(format!(
            "one of {} is required",
            editable_fields.join(", ")
        )));
    }
    let mut change = DeploymentChange {
        display_name: body.string("display_name")?.map(display_name).transpose()?,
        ..DeploymentChange::default()
    };
    if let Some(name) = body.string("creator")? {
        change.creator = Some(resolve_owner(&state, &caller, name).await?);
    }
    if let Some(labels) = body.get("labels") {
        let labels = Labels::from_request(labels)?;
        let Json(current) = get_resource(&state, &caller, Resource::DEPLOYMENTS, &id, None).await?;
        state
            .resource_service
            .check_parents(&caller.reader()?, &labels.clone().without(&current["labels"]))
            .await?;
        change.labels = Some(labels.replace_stored(&current["labels"], &caller.principal.user.username, clock::now()));
    }
    state.store.deployment_change(&target, &change).await?;
    Ok(Json(get_deployment(&state, &caller, &id).await?))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let object = get_deployment(&state, &caller, &id).await?;
    remove(&state, &caller, &id, query.as_deref()).await?;
    Ok(Json(object))
}

/// Deletes a deployment, using the options in the query string.
pub(super) async fn remove(state: &RestState, caller: &Caller, id: &str, query: Option<&str>) -> Result<(), ApiError> {
    let target = caller.modifiable(state, Resource::DEPLOYMENTS, id).await?;
    let force = query_flag(query, "force") || query_flag(query, "ignore_live_nodes");
    let mut targets = Vec::new();
    if query_flag(query, "recursive") {
        for child in state.store.deployment_descendants(target.tenant(), id).await? {
            targets.push(caller.modifiable(state, Resource::DEPLOYMENTS, &child).await?);
        }
    }
    targets.push(target);
    for target in &targets {
        let deleted = state.store.deployment_delete(target, force).await;
        deleted.map_err(|error| ApiError::from(error).conflict_as("dependent_exists_error"))?;
        let trees =
            ["deployments", conclave_workdirs::AREA].map(|area| format!("{area}/{}/{}", target.tenant(), target.id()));
        state.files.remove_all(&trees).await?;
    }
    Ok(())
}

async fn set_visibility(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let Json(object) = visibility::set(&state, &caller, Resource::DEPLOYMENTS, &id, &body).await?;
    Ok(Json(with_workflow_list(object)))
}

/// Assigns a deployment to a site, or detaches it from its site.
async fn set_site(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let site = body.string("site_name")?.filter(|name| !name.is_empty());
    site.map_or(Ok(()), |name| check_id("site_name", name))?;
    let target = caller.modifiable(&state, Resource::DEPLOYMENTS, &id).await?;
    if site.is_some() == (body.flag("detach_site")? == Some(true)) {
        return Err(ApiError::bad_request(
            "either site_name or detach_site=true is required",
        ));
    }
    let user = caller.principal.user.id;
    state.store.deployment_site_set(&target, user, site).await?;
    Ok(Json(get_deployment(&state, &caller, &id).await?))
}

async fn outputs(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    evaluate_section(&state, &caller, &id, Section::Outputs).await
}

async fn capabilities(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    evaluate_section(&state, &caller, &id, Section::Capabilities).await
}

/// Loads the data needed to evaluate functions for a deployment that the caller can see.
async fn load_data(state: &RestState, caller: &Caller, id: &str) -> Result<DeploymentData, ApiError> {
    let reader = caller.reader()?;
    state.store.deployment_info_get_visible(&reader, id).await?;
    Ok(DeploymentData::load(&state.store, &state.secrets, reader, id).await?)
}

async fn evaluate_section(
    state: &RestState,
    caller: &Caller,
    id: &str,
    section: Section,
) -> Result<Json<Object>, ApiError> {
    let data = load_data(state, caller, id).await?;
    let name = match section {
        Section::Outputs => "outputs",
        Section::Capabilities => "capabilities",
    };
    Ok(Json(json!({"deployment_id": id, name: data.section(section).await?})))
}

async fn evaluate(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let id = body["deployment_id"]
        .as_str()
        .ok_or_else(|| ApiError::bad_request("deployment_id is missing"))?;
    let data = load_data(&state, &caller, id).await?.with_audience(caller.audience());
    let instance = |key: &str| body["context"][key].as_str().map(str::to_owned);
    let context = EvaluationContext {
        self_id: instance("self"),
        source_id: instance("source"),
        target_id: instance("target"),
        ..EvaluationContext::default()
    };
    let payload = data.evaluate(&body["payload"], &context).await?;
    Ok(Json(json!({"deployment_id": id, "payload": payload})))
}
