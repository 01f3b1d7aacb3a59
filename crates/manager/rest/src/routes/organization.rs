//! Routes for sites, filters, labels and summaries.

use axum::Json;
use conclave_model::{
    Blueprint, Deployment, ErrorCode, Execution, Filter, LabelKeyOptions, List, Node, NodeInstance, Schedule, Site,
    Summarize,
};
use conclave_services::rules::{BLUEPRINTS, DEPLOYMENTS, SearchTarget};
use conclave_services::{Result, Session};
use conclave_store::{NestedItem, View};
use serde_json::Value;

use crate::list::{Listed, Selection, list};
use crate::reply::Rendered;
use crate::route_table::Route;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists sites.
        GET "/sites", SiteList => list<Site>(selection: Raw);
        /// Returns a site.
        GET "/sites/{name}", SiteGet => Session::get<Site>(name: Path);
        /// Creates a site.
        PUT "/sites/{name}", SiteCreate => Session::site_create(name: Path, request: Body)
            .audited("create site", "location visibility private_resource");
        /// Renames or moves a site, or widens its visibility.
        POST "/sites/{name}", SiteUpdate => Session::site_update(name: Path, request: Body)
            .audited("update site", "new_name location visibility private_resource").checkable();
        /// Deletes a site, and detaches its deployments.
        DELETE "/sites/{name}", SiteDelete => Session::site_delete(name: Path).audited("delete site", "").checkable();
        /// Lists the saved filters of blueprints.
        GET "/filters/blueprints", FilterList => filters[&BLUEPRINTS](selection: Raw);
        /// Returns a filter of blueprints.
        GET "/filters/blueprints/{id}", FilterGet => Session::filter_get[&BLUEPRINTS](id: Path);
        /// Saves a filter of blueprints.
        PUT "/filters/blueprints/{id}", FilterCreate =>
            Session::filter_create[&BLUEPRINTS](id: Path, request: Body).errors(&[ErrorCode::InvalidFilterRule])
                .audited("create filter", "filter_rules visibility private_resource");
        /// Changes a filter of blueprints. New rules replace the existing rules of the same type.
        PATCH "/filters/blueprints/{id}", FilterUpdate =>
            Session::filter_update[&BLUEPRINTS](id: Path, request: Body).errors(&[ErrorCode::InvalidFilterRule])
                .audited("update filter", "filter_rules visibility private_resource");
        /// Deletes a filter of blueprints.
        DELETE "/filters/blueprints/{id}", FilterDelete => Session::filter_delete[&BLUEPRINTS](id: Path)
            .audited("delete filter", "");
        /// Lists the label keys of blueprints.
        GET "/labels/blueprints", LabelsList => label_keys<Blueprint>(options: Query, selection: Raw);
        /// Lists the values that one label has on blueprints.
        GET "/labels/blueprints/{key}", LabelsList => label_values<Blueprint>(key: Path, selection: Raw);
        /// Lists the saved filters of deployments.
        GET "/filters/deployments", FilterList => filters[&DEPLOYMENTS](selection: Raw);
        /// Returns a filter of deployments.
        GET "/filters/deployments/{id}", FilterGet => Session::filter_get[&DEPLOYMENTS](id: Path);
        /// Saves a filter of deployments.
        PUT "/filters/deployments/{id}", FilterCreate =>
            Session::filter_create[&DEPLOYMENTS](id: Path, request: Body).errors(&[ErrorCode::InvalidFilterRule])
                .audited("create filter", "filter_rules visibility private_resource");
        /// Changes a filter of deployments. New rules replace the existing rules of the same type.
        PATCH "/filters/deployments/{id}", FilterUpdate =>
            Session::filter_update[&DEPLOYMENTS](id: Path, request: Body).errors(&[ErrorCode::InvalidFilterRule])
                .audited("update filter", "filter_rules visibility private_resource");
        /// Deletes a filter of deployments.
        DELETE "/filters/deployments/{id}", FilterDelete => Session::filter_delete[&DEPLOYMENTS](id: Path)
            .audited("delete filter", "");
        /// Lists the label keys of deployments.
        GET "/labels/deployments", LabelsList => label_keys<Deployment>(options: Query, selection: Raw);
        /// Lists the values that one label has on deployments.
        GET "/labels/deployments/{key}", LabelsList => label_values<Deployment>(key: Path, selection: Raw);
        /// Counts blueprints by one or two fields.
        GET "/summary/blueprints", BlueprintList => summary<Blueprint>["blueprints"](request: Query, selection: Raw);
        /// Counts deployments by one or two fields.
        GET "/summary/deployments", DeploymentList =>
            summary<Deployment>["deployments"](request: Query, selection: Raw);
        /// Counts nodes by one or two fields.
        GET "/summary/nodes", NodeList => summary<Node>["nodes"](request: Query, selection: Raw);
        /// Counts node instances by one or two fields.
        GET "/summary/node_instances", NodeInstanceList =>
            summary<NodeInstance>["node_instances"](request: Query, selection: Raw);
        /// Counts executions by one or two fields.
        GET "/summary/executions", ExecutionList => summary<Execution>["executions"](request: Query, selection: Raw);
        /// Counts execution schedules by one or two fields.
        GET "/summary/execution_schedules", ExecutionScheduleList =>
            summary<Schedule>["execution_schedules"](request: Query, selection: Raw);
    }
}

async fn filters(session: &Session, subject: &SearchTarget, mut selection: Selection<Filter>) -> Listed<Filter> {
    selection.resource = subject.filters()?;
    list(session, selection).await
}

async fn label_keys<T: View>(session: &Session, options: LabelKeyOptions, selection: Selection<T>) -> Listed<String> {
    if options._reserved {
        return Ok(Rendered::from_response(Json(List::complete(
            conclave_services::ALLOWED_RESERVED_KEYS.into(),
        ))));
    }
    selection
        .respond(selection.fetch_nested(session, &NestedItem::LabelKeys, &[]).await?)
        .await
}

async fn label_values<T: View>(session: &Session, key: String, selection: Selection<T>) -> Listed<String> {
    let values = NestedItem::LabelValues(key.to_lowercase());
    selection
        .respond(selection.fetch_nested(session, &values, &[]).await?)
        .await
}

async fn summary<T: View>(
    session: &Session,
    name: &str,
    request: Summarize,
    selection: Selection<T>,
) -> Result<List<Value>> {
    let query = selection.resolve(session).await?;
    Ok(List::complete(
        session.summary(name, T::RESOURCE, &request, &query).await?,
    ))
}
