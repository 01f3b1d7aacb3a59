//! Lists by filter rules or constraints.

use axum::Json;
use axum::extract::{RawQuery, State};
use conclave_intake::rules::{
    BLUEPRINTS, CAPABILITIES, DEPLOYMENTS, NODE_INSTANCES, NODE_TYPES, NODES, SCALING_GROUPS, SECRETS, Subject, Wanted,
};
use conclave_store::{Part, Resource};

use super::deployments::{with_workflow_list, workflow_object};
use super::records::with_values;
use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::Asked;
use crate::narrow::Narrowing;
use crate::shape::Kind::{List, Mapping};
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .post(
            "/searches/blueprints",
            "blueprint_list",
            |state, caller, query, body| search(&BLUEPRINTS, state, caller, query, body),
        )
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists(Resource::BLUEPRINTS)
        .post(
            "/searches/deployments",
            "deployment_list",
            |state, caller, query, body| search(&DEPLOYMENTS, state, caller, query, body),
        )
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists(Resource::DEPLOYMENTS)
        .post("/searches/nodes", "node_list", |state, caller, query, body| {
            search(&NODES, state, caller, query, body)
        })
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists(Resource::NODES)
        .post(
            "/searches/node-instances",
            "node_instance_list",
            |state, caller, query, body| search(&NODE_INSTANCES, state, caller, query, body),
        )
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists(Resource::NODE_INSTANCES)
        .post("/searches/secrets", "secret_list", |state, caller, query, body| {
            search(&SECRETS, state, caller, query, body)
        })
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists(Resource::SECRETS)
        .post("/searches/node-types", "node_list", |state, caller, query, body| {
            search_parts(&NODE_TYPES, Part::NodeTypes, state, caller, query, Some(body))
        })
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists_parts_of(Resource::NODES)
        .post(
            "/searches/scaling-groups",
            "deployment_get",
            |state, caller, query, body| {
                search_parts(&SCALING_GROUPS, Part::ScalingGroups, state, caller, query, Some(body))
            },
        )
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists_parts_of(Resource::DEPLOYMENTS)
        .post(
            "/searches/capabilities",
            "deployment_capabilities",
            |state, caller, query, body| {
                search_parts(&CAPABILITIES, Part::Capabilities, state, caller, query, Some(body))
            },
        )
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists_parts_of(Resource::DEPLOYMENTS)
        .post(
            "/searches/workflows",
            "deployment_list",
            |state, caller, query, body| search_parts(&DEPLOYMENTS, Part::Workflows, state, caller, query, Some(body)),
        )
        .takes(List, &["filter_rules"])
        .takes(Mapping, &["constraints"])
        .lists_parts_of(Resource::DEPLOYMENTS)
        .get("/workflows", "deployment_list", |state, caller, query| {
            search_parts(&DEPLOYMENTS, Part::Workflows, state, caller, query, None)
        })
}

/// What a search asks for in its query and its body.
fn read(
    subject: &'static Subject,
    caller: &Caller,
    query: Option<&str>,
    body: Option<&Body>,
) -> Result<(Asked, Wanted), ApiError> {
    let mut asked = Asked::read(subject.resource(), caller.scope(), query)?;
    let Some(body) = body else {
        return Ok((asked, Wanted::default()));
    };
    let mut wanted = subject.read(body)?;
    asked.query.equal.append(&mut wanted.equal);
    subject.check_place(body, &asked.query.equal)?;
    let filter = wanted.filter.take().map(|id| Narrowing::Filter(subject, id));
    asked.narrowings.extend(filter);
    Ok((asked, wanted))
}

async fn search(
    subject: &'static Subject,
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (resource, query) = (subject.resource(), query.as_deref());
    let (mut asked, wanted) = read(subject, &caller, query, Some(&body))?;
    asked.query.rules.extend(wanted.rules);
    match resource {
        _ if resource == Resource::DEPLOYMENTS => asked.answer_as(&state.store, resource, with_workflow_list).await,
        _ if resource == Resource::NODES => {
            let answer = asked.answer(&state.store, resource).await?;
            with_values(&state, &caller, "properties", query, answer).await
        }
        _ if resource == Resource::NODE_INSTANCES => {
            let answer = asked.answer(&state.store, resource).await?;
            with_values(&state, &caller, "runtime_properties", query, answer).await
        }
        _ => asked.answer(&state.store, resource).await,
    }
}

/// What the objects hold that are found.
async fn search_parts(
    subject: &'static Subject,
    part: Part,
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
    body: Option<Body>,
) -> Result<Json<Object>, ApiError> {
    let resource = subject.resource();
    let (mut asked, mut wanted) = read(subject, &caller, query.as_deref(), body.as_ref())?;
    let names = wanted.take_names();
    asked.query.rules.extend(wanted.rules);
    for (field, _) in &mut asked.query.equal {
        // Deployments know their own ids as such.
        if resource == Resource::DEPLOYMENTS && field == "deployment_id" {
            "id".clone_into(field);
        }
    }
    let present = |found| match part {
        Part::Workflows => workflow_object(found),
        _ => found,
    };
    asked.answer_parts(&state.store, resource, &part, &names, present).await
}
