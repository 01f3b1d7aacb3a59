//! Deployments: creation, lists, outputs.

use axum::Json;
use axum::extract::{OriginalUri, Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_blueprint::functions::EvaluationContext;
use conclave_executor::{DeploymentData, Section};
use conclave_intake::labels::Labels;
use conclave_intake::{DeploymentOrder, check_id, display_name};
use conclave_runtime::{aside, clock};
use conclave_store::{DeploymentChange, Resource};
use serde_json::{Map, Value, json};

use super::blueprints::tenant_of;
use super::secrets::owner;
use crate::body::{Body, truth};
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, flag, pairs, shape, shown};
use crate::shape::Kind::{Any, Flag, List, Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

const SKIP_PLUGINS: &str = "skip_plugins_validation";

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/deployments", "deployment_list", list)
        .lists(Resource::DEPLOYMENTS)
        .put("/deployments/{id}", "deployment_create", create)
        .takes(Text, &["blueprint_id", "display_name", "site_name", "visibility"])
        .takes(Mapping, &["inputs"])
        .takes(List, &["labels"])
        .takes(
            Flag,
            &[
                "private_resource",
                SKIP_PLUGINS,
                "runtime_only_evaluation",
                "auto_correct_types",
            ],
        )
        .query(&["async_create", "private_resource"])
        .get("/deployments/{id}", "deployment_get", get)
        .patch("/deployments/{id}", "deployment_update", change)
        .takes(Text, &["display_name", "creator"])
        .takes(List, &["labels"])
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
        .takes(Text, &["visibility"])
        .post("/deployments/{id}/set-site", "deployment_set_site", set_site)
        .takes(Text, &["site_name"])
        .takes(Flag, &["detach_site"])
        .post("/evaluate/functions", "functions_evaluate", evaluate)
        .takes(Text, &["deployment_id"])
        .takes(Mapping, &["context"])
        .takes(Any, &["payload"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let asked = Asked::read(Resource::DEPLOYMENTS, caller.scope(), query.as_deref())?;
    let present = asked.includes("workflows").then_some(with_workflow_list as _);
    asked.respond_as(&state.store, Resource::DEPLOYMENTS, present).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let (mut object, query) = (whole(&state, &caller, &id).await?, query.as_deref());
    if flag(query, "include_workdir") {
        return Err(ApiError::bad(
            "this manager does not support include_workdir: download the files from \
             /resources/deployments/TENANT/ID/?archive=true",
        ));
    }
    let is_lowered =
        |(name, value): &(String, String)| name == "all_sub_deployments" && value.eq_ignore_ascii_case("false");
    if pairs(query).iter().any(is_lowered) {
        let (environments, services) = state.store.deployment_children_count(tenant_of(&object), &id).await?;
        object["sub_environments_count"] = environments.into();
        object["sub_services_count"] = services.into();
    }
    Ok(Json(shape(query, object)?))
}

/// A deployment that the caller sees, with all of its fields.
async fn whole(state: &RestState, caller: &Caller, id: &str) -> Result<Object, ApiError> {
    let Json(object) = shown(state, caller, Resource::DEPLOYMENTS, id, None).await?;
    let (tenant, mut object) = (tenant_of(&object).to_owned(), with_workflow_list(object));
    for workflow in object["workflows"].as_array_mut().into_iter().flatten() {
        workflow["is_available"] = conclave_executor::broken_rule(&state.store, &tenant, id, workflow)
            .await?
            .is_none()
            .into();
    }
    Ok(object)
}

/// Clients read a deployment's workflows as a list of objects, in lists of deployments too: the 7.0.5 client cannot read the
/// stored mapping, whatever older managers answered there.
pub(super) fn with_workflow_list(mut object: Value) -> Value {
    let workflows = object["workflows"]
        .as_object_mut()
        .map(std::mem::take)
        .unwrap_or_default();
    let shown = workflows.into_iter().map(|(name, mut workflow)| {
        workflow["name"] = name.into();
        workflow_object(workflow)
    });
    object["workflows"] = shown.collect();
    object
}

/// A stored workflow with its name, as clients are shown it.
pub(super) fn workflow_object(mut workflow: Value) -> Value {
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
    if flag(uri.query(), "private_resource") {
        body["private_resource"] = true.into();
    }
    // Clients of older versions have no way to ask for it.
    if body.is_object() && body[SKIP_PLUGINS].is_null() && !uri.path().starts_with("/api/v3.1/") {
        body[SKIP_PLUGINS] = true.into();
    }
    let blueprint = body["blueprint_id"].as_str().filter(|id| !id.is_empty());
    let blueprint = blueprint.ok_or_else(|| ApiError::bad("blueprint_id is missing from json request body"))?;
    let mould = state.intake.mould(caller.creator()?, blueprint).await?;
    // The larger the plan, the longer it takes: not on a thread that others wait for.
    let making = aside(async move {
        let new = mould.deployment(order(&caller, &id, &body)?, &Value::Null).await?;
        state.store.deployment_create(&new).await?;
        Ok((StatusCode::CREATED, Json(whole(&state, &caller, &id).await?)))
    });
    making.await?
}

/// What a body says of a new deployment.
pub(super) fn order(caller: &Caller, id: &str, body: &Value) -> Result<DeploymentOrder, ApiError> {
    let text = |key: &str| match &body[key] {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
        other => Err(ApiError::bad(format!("{key}: a string is expected, not {other}"))),
    };
    let is_private = truth(body, "private_resource")?;
    let asked = body["visibility"].as_str().filter(|_| !is_private);
    Ok(DeploymentOrder {
        id: id.to_owned(),
        display_name: text("display_name")?,
        visibility: visibility::read(caller, asked, is_private.then_some(true))?.unwrap_or_default(),
        site: text("site_name")?,
        inputs: match &body["inputs"] {
            Value::Null => Map::new(),
            Value::Object(inputs) => inputs.clone(),
            _ => return Err(ApiError::bad("inputs parameter is expected to be of type dict")),
        },
        labels: Labels::of_request(&body["labels"])?,
        skip_plugins_validation: truth(body, SKIP_PLUGINS)?,
        runtime_only_evaluation: truth(body, "runtime_only_evaluation")?,
        auto_correct_types: truth(body, "auto_correct_types")?,
    })
}

/// Changes what people may of a deployment that is there: its labels, all at once, its name and its owner. An update changes the rest.
async fn change(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let known = ["labels", "display_name", "creator"];
    let own = caller.own(&state, Resource::DEPLOYMENTS, &id).await?;
    if known.iter().all(|field| body.get(field).is_none()) {
        return Err(ApiError::bad(format!("one of {} is required", known.join(", "))));
    }
    let mut change = DeploymentChange {
        display_name: body.text("display_name")?.map(display_name).transpose()?,
        ..DeploymentChange::default()
    };
    if let Some(name) = body.text("creator")? {
        change.creator = Some(owner(&state, &caller, name).await?);
    }
    if let Some(given) = body.get("labels") {
        let given = Labels::of_request(given)?;
        let Json(now) = shown(&state, &caller, Resource::DEPLOYMENTS, &id, None).await?;
        state
            .intake
            .check_parents(&caller.reader()?, &given.clone().without(&now["labels"]))
            .await?;
        change.labels = Some(given.in_place_of(&now["labels"], &caller.principal.user.username, clock::now()));
    }
    state.store.deployment_change(&own, &change).await?;
    Ok(Json(whole(&state, &caller, &id).await?))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let object = whole(&state, &caller, &id).await?;
    remove(&state, &caller, &id, query.as_deref()).await?;
    Ok(Json(object))
}

/// Deletes a deployment as a request for that wants it.
pub(super) async fn remove(state: &RestState, caller: &Caller, id: &str, query: Option<&str>) -> Result<(), ApiError> {
    let own = caller.own(state, Resource::DEPLOYMENTS, id).await?;
    let force = flag(query, "force") || flag(query, "ignore_live_nodes");
    let mut all = Vec::new();
    if flag(query, "recursive") {
        for child in state.store.deployment_descendants(own.tenant(), id).await? {
            all.push(caller.own(state, Resource::DEPLOYMENTS, &child).await?);
        }
    }
    all.push(own);
    for own in &all {
        let deleted = state.store.deployment_delete(own, force).await;
        deleted.map_err(|error| ApiError::from(error).conflict_as("dependent_exists_error"))?;
        let trees =
            ["deployments", conclave_workdirs::AREA].map(|area| format!("{area}/{}/{}", own.tenant(), own.id()));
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

/// Puts a deployment at a site, or nowhere.
async fn set_site(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let site = body.text("site_name")?.filter(|name| !name.is_empty());
    site.map_or(Ok(()), |name| check_id("site_name", name))?;
    let own = caller.own(&state, Resource::DEPLOYMENTS, &id).await?;
    if site.is_some() == (body.flag("detach_site")? == Some(true)) {
        return Err(ApiError::bad("either site_name or detach_site=true is required"));
    }
    let user = caller.principal.user.id;
    state.store.deployment_site_set(&own, user, site).await?;
    Ok(Json(whole(&state, &caller, &id).await?))
}

async fn outputs(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    evaluated(&state, &caller, &id, Section::Outputs).await
}

async fn capabilities(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    evaluated(&state, &caller, &id, Section::Capabilities).await
}

/// What functions need to know of a deployment that the caller sees.
async fn data(state: &RestState, caller: &Caller, id: &str) -> Result<DeploymentData, ApiError> {
    let reader = caller.reader()?;
    state.store.deployment_facts_read(&reader, id).await?;
    Ok(DeploymentData::load(&state.store, &state.secrets, reader, id).await?)
}

async fn evaluated(state: &RestState, caller: &Caller, id: &str, section: Section) -> Result<Json<Object>, ApiError> {
    let data = data(state, caller, id).await?;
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
        .ok_or_else(|| ApiError::bad("deployment_id is missing"))?;
    let data = data(&state, &caller, id).await?;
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
