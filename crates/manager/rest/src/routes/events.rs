//! Routes for the logs and events of executions.

use axum::http::StatusCode;
use conclave_model::{Event, EventClass, JsonObject, List, PostEvents};
use conclave_services::{Result, Session};

use crate::list::{Listed, Selection, list};
use crate::reply::Rendered;
use crate::route_table::Route;

/// Maximum size of a posted batch. Plugins log the responses of their libraries, which can be long.
const POST_BYTES_MAX: usize = 32 << 20;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists events and logs. `message` and `operation` take SQL patterns. `level` selects only logs, and
        /// `event_type` only events.
        GET "/events", EventList => events(selection: Raw);
        /// Counts the tenant's events and errors in each minute of the last hour.
        GET "/event-rates", EventList => Session::event_rates();
        /// Stores events and logs of an execution.
        POST "/events", EventCreate =>
            post(request: LenientBody).created().or_status(&[204]).body_limit(POST_BYTES_MAX).without_transaction()
                .audited_for_users("add events", "execution_id execution_group_id events:hidden logs:hidden \
                    manager_name agent_name");
        /// Deletes the events of a deployment. `deployment_id` and `type` are required. The only item is the number
        /// deleted.
        DELETE "/events", EventDelete => delete(selection: Raw)
            .audited("delete events", "_range _all_tenants type execution_id deployment_id workflow_id");
    }
}

async fn events(session: &Session, mut selection: Selection<Event>) -> Listed<Event> {
    for (field, class) in [("level", EventClass::Log), ("event_type", EventClass::Event)] {
        if selection.values_of(field).is_some() {
            selection.require("type", &[class.as_str()]);
        }
    }
    list(session, selection).await
}

async fn post(session: &Session, request: PostEvents) -> Result<Rendered<JsonObject>> {
    // Clients expect a body with 201.
    let body = (session.events_post(request).await? > 0).then(JsonObject::new);
    Ok(Rendered::or_empty(StatusCode::CREATED, body, StatusCode::NO_CONTENT))
}

async fn delete(session: &Session, selection: Selection<Event>) -> Result<List<u64>> {
    Ok(List::complete(vec![
        session.events_delete(&selection.resolve(session).await?).await?,
    ]))
}
