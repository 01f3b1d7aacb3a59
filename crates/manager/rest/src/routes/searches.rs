//! Search routes, which list resources by filter rules or constraints.

use conclave_model::{
    Blueprint, DeclaredCapabilities, Deployment, ErrorCode, Evaluation, Node, NodeInstance, NodeType, ScalingGroup,
    Search, Secret, Workflow,
};
use conclave_services::rules::SearchTarget;
use conclave_services::{Result, Session, rules};
use conclave_store::{NestedItem, Operator, Page, View};
use serde::de::DeserializeOwned;

use crate::list::{Listed, Selection, list};
use crate::list_filter::StoredFilter;
use crate::reply::Model;
use crate::route_table::Route;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Searches blueprints.
        POST "/searches/blueprints", BlueprintList =>
            plain<Blueprint>[&rules::BLUEPRINTS](selection: Raw, search: Body).errors(&[ErrorCode::InvalidFilterRule])
                .read_only();
        /// Searches deployments.
        POST "/searches/deployments", DeploymentList =>
            deployments(selection: Raw, search: Body).errors(&[ErrorCode::InvalidFilterRule]).read_only();
        /// Searches nodes.
        POST "/searches/nodes", NodeList =>
            nodes(options: Query, selection: Raw, search: Body).errors(&[ErrorCode::InvalidFilterRule]).read_only();
        /// Searches node instances.
        POST "/searches/node-instances", NodeInstanceList =>
            node_instances(options: Query, selection: Raw, search: Body).errors(&[ErrorCode::InvalidFilterRule])
                .read_only();
        /// Searches secrets.
        POST "/searches/secrets", SecretList =>
            plain<Secret>[&rules::SECRETS](selection: Raw, search: Body).errors(&[ErrorCode::InvalidFilterRule])
                .read_only();
        /// Searches the types of nodes.
        POST "/searches/node-types", NodeList =>
            node_types(selection: Raw, search: Body).errors(&[ErrorCode::InvalidFilterRule]).read_only();
        /// Searches the scaling groups of deployments.
        POST "/searches/scaling-groups", DeploymentGet => scaling_groups(selection: Raw, search: Body).read_only();
        /// Searches the capabilities that deployments declare.
        POST "/searches/capabilities", DeploymentCapabilities => capabilities(selection: Raw, search: Body)
                .read_only();
        /// Lists the workflows of the matching deployments, each name once.
        POST "/searches/workflows", DeploymentList =>
            workflows(selection: Raw, search: Body).errors(&[ErrorCode::InvalidFilterRule]).read_only();
        /// Lists the workflows of deployments, each name once.
        GET "/workflows", DeploymentList => all_workflows(selection: Raw).errors(&[ErrorCode::NotFound]);
    }
}

/// The rules on the names of nested items.
type NameRules = Vec<(Operator, Vec<String>)>;

/// Adds the criteria of a search to a selection.
fn narrow<T: View>(selection: &mut Selection<T>, subject: &'static SearchTarget, search: &Search) -> Result<NameRules> {
    let mut criteria = subject.parse_search(search)?;
    selection.query.equal.append(&mut criteria.equal);
    subject.check_parent(search, &selection.query.equal)?;
    let names = criteria.take_name_rules();
    selection
        .filters
        .extend(criteria.filter.map(|id| StoredFilter::Filter(subject, id)));
    selection.query.rules.extend(criteria.rules);
    Ok(names)
}

async fn plain<T: View + Model>(
    session: &Session,
    subject: &'static SearchTarget,
    mut selection: Selection<T>,
    search: Search,
) -> Listed<T> {
    narrow(&mut selection, subject, &search)?;
    list(session, selection).await
}

async fn deployments(session: &Session, mut selection: Selection<Deployment>, search: Search) -> Listed<Deployment> {
    narrow(&mut selection, &rules::DEPLOYMENTS, &search)?;
    super::deployments::deployments(session, selection).await
}

async fn nodes(session: &Session, options: Evaluation, mut selection: Selection<Node>, search: Search) -> Listed<Node> {
    narrow(&mut selection, &rules::NODES, &search)?;
    super::deployment_changes::nodes(session, options, selection).await
}

async fn node_instances(
    session: &Session,
    options: Evaluation,
    mut selection: Selection<NodeInstance>,
    search: Search,
) -> Listed<NodeInstance> {
    narrow(&mut selection, &rules::NODE_INSTANCES, &search)?;
    super::deployment_changes::node_instances(session, options, selection).await
}

async fn node_types(session: &Session, mut selection: Selection<Node>, search: Search) -> Listed<NodeType> {
    let names = narrow(&mut selection, &rules::NODE_TYPES, &search)?;
    selection
        .respond(selection.fetch_nested(session, &NestedItem::NodeTypes, &names).await?)
        .await
}

/// Searches for items inside the matching deployments.
async fn nested<I: DeserializeOwned>(
    session: &Session,
    selection: &mut Selection<Deployment>,
    subject: &'static SearchTarget,
    part: NestedItem,
    search: &Search,
) -> Result<Page<I>> {
    let names = narrow(selection, subject, search)?;
    for (field, _) in selection
        .query
        .equal
        .iter_mut()
        .filter(|(field, _)| field == "deployment_id")
    {
        "id".clone_into(field);
    }
    selection.fetch_nested(session, &part, &names).await
}

async fn scaling_groups(
    session: &Session,
    mut selection: Selection<Deployment>,
    search: Search,
) -> Listed<ScalingGroup> {
    let page = nested(
        session,
        &mut selection,
        &rules::SCALING_GROUPS,
        NestedItem::ScalingGroups,
        &search,
    )
    .await?;
    selection.respond(page).await
}

async fn capabilities(
    session: &Session,
    mut selection: Selection<Deployment>,
    search: Search,
) -> Listed<DeclaredCapabilities> {
    let page = nested(
        session,
        &mut selection,
        &rules::CAPABILITIES,
        NestedItem::Capabilities,
        &search,
    )
    .await?;
    selection.respond(page).await
}

async fn workflows(session: &Session, mut selection: Selection<Deployment>, search: Search) -> Listed<Workflow> {
    let mut page = nested(
        session,
        &mut selection,
        &rules::DEPLOYMENTS,
        NestedItem::Workflows,
        &search,
    )
    .await?;
    let complete = |workflow: Workflow| workflow.clone().named(workflow.name);
    page.items = page.items.into_iter().map(complete).collect();
    selection.respond(page).await
}

async fn all_workflows(session: &Session, selection: Selection<Deployment>) -> Listed<Workflow> {
    workflows(session, selection, Search::default()).await
}
