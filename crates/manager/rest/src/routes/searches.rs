//! Search routes, which list resources by filter rules or constraints.

use axum::Json;
use axum::extract::{RawQuery, State};
use conclave_services::rules::{
    BLUEPRINTS, CAPABILITIES, DEPLOYMENTS, NODE_INSTANCES, NODE_TYPES, NODES, SCALING_GROUPS, SECRETS, SearchCriteria,
    SearchTarget,
};
use conclave_store::{NestedItem, Resource};

use super::deployments::{render_workflow, with_workflow_list};
use super::nodes::evaluate_list;
use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::ListParams;
use crate::list_filter::StoredFilter;
use crate::request_schema::JsonKind::{List, Mapping};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .post(
            "/searches/blueprints",
            "blueprint_list",
            |state, caller, query, body| search(&BLUEPRINTS, state, caller, query, body),
        )
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists(Resource::BLUEPRINTS)
        .post(
            "/searches/deployments",
            "deployment_list",
            |state, caller, query, body| search(&DEPLOYMENTS, state, caller, query, body),
        )
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists(Resource::DEPLOYMENTS)
        .post("/searches/nodes", "node_list", |state, caller, query, body| {
            search(&NODES, state, caller, query, body)
        })
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists(Resource::NODES)
        .post(
            "/searches/node-instances",
            "node_instance_list",
            |state, caller, query, body| search(&NODE_INSTANCES, state, caller, query, body),
        )
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists(Resource::NODE_INSTANCES)
        .post("/searches/secrets", "secret_list", |state, caller, query, body| {
            search(&SECRETS, state, caller, query, body)
        })
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists(Resource::SECRETS)
        .post("/searches/node-types", "node_list", |state, caller, query, body| {
            search_nested(&NODE_TYPES, NestedItem::NodeTypes, state, caller, query, Some(body))
        })
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists_nested(Resource::NODES)
        .post(
            "/searches/scaling-groups",
            "deployment_get",
            |state, caller, query, body| {
                search_nested(
                    &SCALING_GROUPS,
                    NestedItem::ScalingGroups,
                    state,
                    caller,
                    query,
                    Some(body),
                )
            },
        )
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists_nested(Resource::DEPLOYMENTS)
        .post(
            "/searches/capabilities",
            "deployment_capabilities",
            |state, caller, query, body| {
                search_nested(
                    &CAPABILITIES,
                    NestedItem::Capabilities,
                    state,
                    caller,
                    query,
                    Some(body),
                )
            },
        )
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists_nested(Resource::DEPLOYMENTS)
        .post(
            "/searches/workflows",
            "deployment_list",
            |state, caller, query, body| {
                search_nested(&DEPLOYMENTS, NestedItem::Workflows, state, caller, query, Some(body))
            },
        )
        .fields(List, &["filter_rules"])
        .fields(Mapping, &["constraints"])
        .lists_nested(Resource::DEPLOYMENTS)
        .get("/workflows", "deployment_list", |state, caller, query| {
            search_nested(&DEPLOYMENTS, NestedItem::Workflows, state, caller, query, None)
        })
}

/// Parses the query string and the body of a search.
fn parse_search(
    subject: &'static SearchTarget,
    caller: &Caller,
    query: Option<&str>,
    body: Option<&Body>,
) -> Result<(ListParams, SearchCriteria), ApiError> {
    let mut params = ListParams::parse(subject.resource(), caller.scope(), query)?;
    let Some(body) = body else {
        return Ok((params, SearchCriteria::default()));
    };
    let mut criteria = subject.parse_search(body)?;
    params.query.equal.append(&mut criteria.equal);
    subject.check_parent(body, &params.query.equal)?;
    let filter = criteria.filter.take().map(|id| StoredFilter::Filter(subject, id));
    params.filters.extend(filter);
    Ok((params, criteria))
}

async fn search(
    subject: &'static SearchTarget,
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (resource, query) = (subject.resource(), query.as_deref());
    let (mut params, criteria) = parse_search(subject, &caller, query, Some(&body))?;
    params.query.rules.extend(criteria.rules);
    match resource {
        _ if resource == Resource::DEPLOYMENTS => {
            params.fetch_page_as(&state.store, resource, with_workflow_list).await
        }
        _ if resource == Resource::NODES => {
            let page = params.fetch_page(&state.store, resource).await?;
            evaluate_list(&state, &caller, "properties", query, page).await
        }
        _ if resource == Resource::NODE_INSTANCES => {
            let page = params.fetch_page(&state.store, resource).await?;
            evaluate_list(&state, &caller, "runtime_properties", query, page).await
        }
        _ => params.fetch_page(&state.store, resource).await,
    }
}

/// Searches for items nested inside the matching objects, such as workflows or capabilities.
async fn search_nested(
    subject: &'static SearchTarget,
    part: NestedItem,
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
    body: Option<Body>,
) -> Result<Json<Object>, ApiError> {
    let resource = subject.resource();
    let (mut params, mut criteria) = parse_search(subject, &caller, query.as_deref(), body.as_ref())?;
    let names = criteria.take_name_rules();
    params.query.rules.extend(criteria.rules);
    for (field, _) in &mut params.query.equal {
        // On a deployment itself, the field is called `id`.
        if resource == Resource::DEPLOYMENTS && field == "deployment_id" {
            "id".clone_into(field);
        }
    }
    let render = |found| match part {
        NestedItem::Workflows => render_workflow(found),
        _ => found,
    };
    params
        .fetch_nested_page(&state.store, resource, &part, &names, render)
        .await
}
