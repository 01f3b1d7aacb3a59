//! Groups of deployments: those that are there, and those that are made for a group.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_intake::labels::Labels;
use conclave_intake::rules::DEPLOYMENTS;
use conclave_intake::{Mould, check_id};
use conclave_runtime::{aside, clock};
use conclave_store::{GroupChange, GroupMembers, ListQuery, Reader, Resource};
use serde_json::{Map, Value};
use uuid::Uuid;

use super::deployments::{order, remove};
use crate::body::{Body, only};
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{flag, listed, shown};
use crate::shape::Kind::{Any, List, Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

/// How a request names members.
const MEMBERS: [&str; 4] = ["deployment_ids", "deployments_from_group", "filter_id", "filter_rules"];
/// Describes deployments that are made for the group.
const NEW: &str = "new_deployments";
/// What it says of each.
const SPECIFICATION: [&str; 7] = [
    "id",
    "inputs",
    "labels",
    "display_name",
    "site_name",
    "skip_plugins_validation",
    "runtime_only_evaluation",
];
/// As many as clients ask for at once.
const NEW_MAX: usize = 5000;
/// So many are stored together, or none of them: their plans are in memory until then.
const TOGETHER: usize = 100;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/deployment-groups", "deployment_group_list", list)
        .lists(Resource::DEPLOYMENT_GROUPS)
        .get("/deployment-groups/{id}", "deployment_group_get", one)
        .put("/deployment-groups/{id}", "deployment_group_create", change)
        .takes(Text, &["visibility", "description", "blueprint_id"])
        .takes(Mapping, &["default_inputs"])
        .takes(List, &["labels", NEW])
        .takes(Any, &MEMBERS)
        .patch("/deployment-groups/{id}", "deployment_group_update", change_members)
        .takes(Mapping, &["add", "remove"])
        .delete("/deployment-groups/{id}", "deployment_group_delete", delete)
        .query(&["force", "recursive", "delete_logs", "delete_deployments"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::DEPLOYMENT_GROUPS, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::DEPLOYMENT_GROUPS, &id, query.as_deref()).await
}

/// Creates a group, or changes what the request says of the one that is there.
async fn change(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let reader = caller.reader()?;
    check_id("group_id", &id)?;
    let new = specifications(&body)?;
    let labels = body.get("labels").map(Labels::of_request).transpose()?;
    if let Some(labels) = &labels {
        state.intake.check_parents(&reader, labels).await?;
    }
    let text = |key: &str| Ok::<_, ApiError>(body.text(key)?.map(str::to_owned));
    let change = GroupChange {
        visibility: visibility::read(&caller, body.text("visibility")?, None)?,
        description: text("description")?,
        blueprint: text("blueprint_id")?,
        default_inputs: body
            .object("default_inputs")?
            .map(|inputs| Value::Object(inputs.clone())),
        labels: labels.map(|labels| labels.to_json(&caller.principal.user.username, clock::now())),
        members: members(&state, &reader, &body).await?,
    };
    let creator = caller.principal.user.id;
    state.store.deployment_group_put(&reader, &id, creator, &change).await?;
    extend(&state, &caller, &id, new).await?;
    shown(&state, &caller, Resource::DEPLOYMENT_GROUPS, &id, None).await
}

async fn change_members(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let reader = caller.reader()?;
    caller.own(&state, Resource::DEPLOYMENT_GROUPS, &id).await?;
    let (add, remove) = (part(&body, "add")?, part(&body, "remove")?);
    add.only(&[&MEMBERS[..], &[NEW]].concat())?;
    remove.only(&MEMBERS)?;
    let new = specifications(&add)?;
    let added = members(&state, &reader, &add).await?.unwrap_or_default();
    let removed = members(&state, &reader, &remove).await?.unwrap_or_default();
    let store = &state.store;
    store
        .deployment_group_members_change(&reader, &id, &added, &removed)
        .await?;
    extend(&state, &caller, &id, new).await?;
    shown(&state, &caller, Resource::DEPLOYMENT_GROUPS, &id, None).await
}

/// What one field of a request says of members.
fn part(body: &Body, field: &str) -> Result<Body, ApiError> {
    let fields = body.object(field)?.cloned().unwrap_or_default();
    // Clients send empty lists for what they do not ask for.
    let asked = fields
        .into_iter()
        .filter(|(_, value)| value.as_array().is_none_or(|list| !list.is_empty()));
    Ok(Body::from(asked.collect::<Map<_, _>>()))
}

/// The members that a request names; none when it does not speak of them. A filter stands for those that it finds now.
async fn members(state: &RestState, reader: &Reader, body: &Body) -> Result<Option<GroupMembers>, ApiError> {
    if MEMBERS.iter().all(|field| body.get(field).is_none()) {
        return Ok(None);
    }
    let mut deployments = body.texts("deployment_ids")?.unwrap_or_default();
    let all = ListQuery::all(reader.into()).with("tenant_name", &reader.tenant);
    let mut wanted = Vec::new();
    if let Some(rules) = body.get("filter_rules") {
        let rules = DEPLOYMENTS.rules(rules)?;
        wanted.push(ListQuery { rules, ..all.clone() });
    }
    if let Some(id) = body.text("filter_id")? {
        let mut found = all;
        DEPLOYMENTS.filter(&state.store, id, &mut found).await?;
        wanted.push(found);
    }
    for query in wanted.iter().filter(|query| !query.rules.is_empty()) {
        let found = state.store.list(Resource::DEPLOYMENTS, query).await?.items;
        deployments.extend(found.iter().filter_map(|one| one["id"].as_str().map(str::to_owned)));
    }
    let of_groups = match body.get("deployments_from_group") {
        Some(Value::String(group)) => vec![group.clone()],
        _ => body.texts("deployments_from_group")?.unwrap_or_default(),
    };
    Ok(Some(GroupMembers { deployments, of_groups }))
}

/// What a request says of deployments that are to be made.
fn specifications(body: &Body) -> Result<Vec<Value>, ApiError> {
    let new = match body.get(NEW) {
        None => return Ok(Vec::new()),
        Some(Value::Array(new)) if new.len() <= NEW_MAX => new.clone(),
        Some(_) => {
            return Err(ApiError::bad(format!(
                "{NEW}: a list of at most {NEW_MAX} objects is expected"
            )));
        }
    };
    new.iter().try_for_each(|one| only(one, &SPECIFICATION))?;
    Ok(new)
}

/// Makes deployments of the group's blueprint and takes them into it.
async fn extend(state: &RestState, caller: &Caller, id: &str, new: Vec<Value>) -> Result<(), ApiError> {
    if new.is_empty() {
        return Ok(());
    }
    let reader = caller.reader()?;
    let group = state
        .store
        .one(Resource::DEPLOYMENT_GROUPS, &(&reader).into(), id)
        .await?;
    let blueprint = group["default_blueprint_id"].as_str();
    let blueprint = blueprint.ok_or_else(|| {
        ApiError::conflict(format!(
            "group {id} has no default blueprint for new deployments: set one first"
        ))
    })?;
    let mould = state.intake.mould(caller.creator()?, blueprint).await?;
    let (state, caller, id) = (state.clone(), caller.clone(), id.to_owned());
    // The more there are, the longer it takes: not on a thread that others wait for.
    let making = aside(async move {
        let mut number = group["creation_counter"].as_i64().unwrap_or_default();
        for specifications in new.chunks(TOGETHER) {
            let mut deployments = Vec::with_capacity(specifications.len());
            for specification in specifications {
                let (name, body) = specified(&group, &mould, specification, number)?;
                let new = mould.deployment(order(&caller, &name, &body)?, &group["labels"]);
                deployments.push(new.await?);
                number += 1;
            }
            state.store.deployment_group_extend(&reader, &id, &deployments).await?;
        }
        Ok(())
    });
    making.await.map_err(|error| ApiError::internal(error.to_string()))?
}

/// The id of a group's new deployment, and what a request for it alone would say.
fn specified(group: &Object, mould: &Mould, specification: &Value, number: i64) -> Result<(String, Value), ApiError> {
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
            ("{blueprint_id}", mould.blueprint()),
            ("{site_name}", &*site),
        ];
        parts
            .iter()
            .fold(template, |text, (name, part)| text.replace(name, part))
    };
    let template = text("id").or_else(|| mould.setting("id_template"));
    let template = template.unwrap_or_else(|| "{group_id}-{uuid}".into());
    if text("id").is_none() && !template.contains("{uuid}") && !template.contains("{count}") {
        return Err(ApiError::conflict(format!(
            "id_template of blueprint {}: {template} would give all deployments the same ID; it must contain \
             {{uuid}} or {{count}}",
            mould.blueprint()
        )));
    }
    let mut body = specification.clone();
    let mut inputs = group["default_inputs"].as_object().cloned().unwrap_or_default();
    match &specification["inputs"] {
        Value::Null => {}
        Value::Object(own) => inputs.extend(own.clone()),
        _ => return Err(ApiError::bad("inputs parameter is expected to be of type dict")),
    }
    body["inputs"] = inputs.into();
    body["visibility"] = group["visibility"].clone();
    body["display_name"] = text("display_name")
        .or_else(|| mould.setting("display_name"))
        .map(fill)
        .into();
    Ok((fill(template), body))
}

/// Deletes a group, with its deployments where the request says so.
async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<StatusCode, ApiError> {
    let own = caller.own(&state, Resource::DEPLOYMENT_GROUPS, &id).await?;
    if flag(query.as_deref(), "delete_deployments") {
        caller.may("deployment_delete")?;
        let group = state
            .store
            .one(Resource::DEPLOYMENT_GROUPS, &caller.scope(), &id)
            .await?;
        for member in group["deployment_ids"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
        {
            match remove(&state, &caller, member, query.as_deref()).await {
                // One may have gone with another that it belonged to.
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
    }
    state.store.deployment_group_delete(&own).await?;
    Ok(StatusCode::NO_CONTENT)
}
