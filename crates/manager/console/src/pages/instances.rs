//! A deployment's topology tab, with a side panel for the selected node or instance.

use conclave_model::stored::{self, CheckResult, Relationship, ServiceCondition, SystemProperties};
use conclave_model::{Deployment, DeploymentHealth, HealthStatus, Node, NodeInstance, error_cause};
use maud::{Markup, html};
use serde::Deserialize;

use super::blueprint::MAX_DRAWN_NODES;
use super::topology::{Cell, InstancesByNode, LiveState, NodeOutline, plan_from_nodes, render_topology};
use super::{charts, log};
use crate::api::{ApiError, encode, resource_path};
use crate::components::{render_pairs, status_line};
use crate::formatting::{capitalize, format_number, pluralize};
use crate::status_icons::{StatusIcon, instance_icon};
use crate::visitor::Visitor;

/// Maximum number of instances that are listed per node. Beyond this limit, only failed or selected instances are
/// listed.
const MAX_LISTED_INSTANCES: usize = 60;
const MAX_LOADED_INSTANCES: &str = "10000";
const LEGEND: [(StatusIcon, &str); 8] = [
    (StatusIcon::Active, "started"),
    (StatusIcon::Failed, "failed"),
    (StatusIcon::Retrying, "retrying"),
    (StatusIcon::Warning, "drifted"),
    (StatusIcon::InProgress, "starting"),
    (StatusIcon::Stopping, "stopping"),
    (StatusIcon::Stopped, "stopped"),
    (StatusIcon::NotCreated, "not created"),
];

/// The number of a node's instances.
#[derive(Deserialize)]
pub(super) struct NodeCounts {
    pub(super) node_id: String,
    pub(super) node_instances: usize,
    #[serde(rename = "by state")]
    by_state: Vec<StateCount>,
}

#[derive(Deserialize)]
struct StateCount {
    state: String,
    node_instances: usize,
}

/// The fields of an instance that its icon depends on.
#[derive(Deserialize)]
struct InstanceState {
    id: String,
    node_id: String,
    state: String,
    system_properties: serde_json::Value,
    has_configuration_drift: bool,
}

impl InstanceState {
    fn icon(&self, health: &DeploymentHealth) -> StatusIcon {
        let retry = health
            .deployment
            .execution
            .as_ref()
            .and_then(|execution| execution.retry.as_ref());
        let checks: SystemProperties = stored::read(&self.system_properties);
        match instance_icon(&self.state, is_busy(health)) {
            _ if retry.is_some_and(|retry| retry.node_instance_id.as_ref() == Some(&self.id)) => StatusIcon::Retrying,
            StatusIcon::Active if checks.service_state == Some(ServiceCondition::Stopped) => StatusIcon::Stopped,
            StatusIcon::Active if checks.service_state == Some(ServiceCondition::Failed) => StatusIcon::Failed,
            StatusIcon::Active if checks.status.has_failed() || checks.has_failed_rollback() => StatusIcon::Failed,
            StatusIcon::Active if health.deployment.nonresponsive_hosts.contains(&self.id) => StatusIcon::Failed,
            StatusIcon::Active if self.has_configuration_drift || checks.has_pending_changes() => StatusIcon::Warning,
            icon => icon,
        }
    }
}

fn is_busy(health: &DeploymentHealth) -> bool {
    [HealthStatus::InProgress, HealthStatus::Retrying].contains(&health.status)
}

/// Counts the instances of the deployment that the URL names.
pub(super) async fn node_counts(visitor: &Visitor) -> Result<Vec<NodeCounts>, ApiError> {
    let query = [
        ("deployment_id", visitor.id.as_str()),
        ("_target_field", "node_id"),
        ("_sub_field", "state"),
    ];
    Ok(visitor.api.list("/summary/node_instances", &query).await?.items)
}

/// Names the instances that have been created, such as `3 instances (2 of web, 1 of db)`.
pub(super) fn describe_live_instances(counts: &[NodeCounts]) -> Option<String> {
    let live = |node: &NodeCounts| -> usize {
        node.by_state
            .iter()
            .filter(|count| instance_icon(&count.state, false) != StatusIcon::NotCreated)
            .map(|count| count.node_instances)
            .sum()
    };
    let nodes = counts.iter().filter(|node| live(node) > 0);
    let mut parts: Vec<_> = nodes
        .map(|node| format!("{} of {}", live(node), node.node_id))
        .take(9)
        .collect();
    parts.iter_mut().skip(8).for_each(|part| *part = "and more".into());
    (!parts.is_empty()).then(|| {
        format!(
            "{} ({})",
            pluralize(counts.iter().map(live).sum(), "instance"),
            parts.join(", ")
        )
    })
}

pub(super) async fn view(
    visitor: &Visitor,
    deployment: &Deployment,
    health: &DeploymentHealth,
    counts: &[NodeCounts],
) -> Result<Markup, ApiError> {
    let own = ("deployment_id", visitor.id.as_str());
    let node = visitor.param("node");
    let nodes = visitor
        .api
        .list::<NodeOutline>(
            "/nodes",
            &[
                own,
                ("_size", "1000"),
                ("_include", "id,type,type_hierarchy,relationships"),
            ],
        )
        .await?
        .items;
    // For a node with many instances, the diagram needs only the counts by state, unless checks have found problems.
    let found = health.deployment.instances;
    let can_summarize =
        nodes.len() <= MAX_DRAWN_NODES && found.unavailable + found.drifted + found.not_rolled_back == 0;
    let (many, few): (Vec<_>, Vec<_>) = counts
        .iter()
        .partition(|counts| can_summarize && counts.node_instances > MAX_LISTED_INSTANCES && counts.node_id != node);
    let mut query = vec![
        own,
        ("_size", MAX_LOADED_INSTANCES),
        ("_include", "id,node_id,state,system_properties,has_configuration_drift"),
    ];
    query.extend(
        few.iter()
            .filter(|_| !many.is_empty())
            .map(|counts| ("node_id", &*counts.node_id)),
    );
    let instances: Vec<InstanceState> = if few.is_empty() {
        Vec::new()
    } else {
        visitor.api.list("/node-instances", &query).await?.items
    };
    let mut by_node = InstancesByNode::new();
    for instance in &instances {
        by_node.entry(&instance.node_id).or_default().push(Cell {
            icon: instance.icon(health),
            id: &instance.id,
            state: &instance.state,
        });
    }
    for (node, count) in many
        .iter()
        .flat_map(|node| node.by_state.iter().map(move |count| (&*node.node_id, count)))
    {
        let cell = Cell {
            icon: instance_icon(&count.state, is_busy(health)),
            id: "",
            state: &count.state,
        };
        by_node
            .entry(node)
            .or_default()
            .extend(std::iter::repeat_n(cell, count.node_instances));
    }
    let cells = |node: &str| by_node.get(node).map_or(&[][..], Vec::as_slice);
    // A page that selects nothing opens at the most urgent instance.
    let is_unselected = visitor
        .query
        .iter()
        .all(|(name, _)| name != "node" && name != "instance");
    let urgent = by_node
        .values()
        .flatten()
        .filter(|cell| is_unselected && cell.icon <= StatusIcon::Warning && !cell.id.is_empty())
        .min_by_key(|cell| cell.icon);
    let instance = urgent.map_or(visitor.param("instance"), |cell| cell.id);
    let panel = match (node, instance) {
        ("", "") => None,
        (_, "") => Some(render_node_panel(visitor, node, cells(node)).await?),
        _ => Some(render_instance_panel(visitor, instance, health).await?),
    };
    let page_url = visitor.resource_url("deployments", &visitor.id);
    let live = LiveState {
        instances: &by_node,
        page: &page_url,
        selected: if instance.is_empty() { node } else { instance },
    };
    Ok(html! {
        div.split[panel.is_some()] {
            section aria-labelledby="parts" {
                div.title {
                    h2 #parts {
                        (capitalize(&pluralize(health.deployment.instances.total, "instance"))) ", "
                        (pluralize(nodes.len(), "node"))
                    }
                    span.legend { @for (icon, caption) in LEGEND {
                        @let number = by_node.values().flatten().filter(|cell| cell.icon == icon).count();
                        @if number > 0 { span { (icon.decorative()) (format_number(number)) " " (caption) } }
                    } }
                }
                @if nodes.len() <= MAX_DRAWN_NODES {
                    (render_topology(&plan_from_nodes(&nodes, &deployment.scaling_groups), Some(&live)))
                }
                @else { div.stack { @for node in &nodes { section {
                    div.row { h3 { (node.id) } span.dim.small { (node.type_name) } }
                    (instance_list(visitor, cells(&node.id), instance))
                } } } }
            }
            @if let Some(panel) = panel { (panel) }
        }
    })
}

fn instance_url(visitor: &Visitor, id: &str) -> String {
    format!(
        "{}?instance={}",
        visitor.resource_url("deployments", &visitor.id),
        encode(id)
    )
}

fn render_panel_title(visitor: &Visitor, title: &str) -> Markup {
    html! {
        div.title {
            h2.mono #chosen { (title) }
            a.plain.close href=(instance_url(visitor, "")) aria-label="Close panel" { "Close" }
        }
    }
}

/// Renders a list of instances with their IDs and states.
fn instance_list(visitor: &Visitor, cells: &[Cell<'_>], selected: &str) -> Markup {
    let is_listed = |(at, cell): &(usize, &Cell<'_>)| {
        *at < MAX_LISTED_INSTANCES || cell.icon <= StatusIcon::Warning || cell.id == selected
    };
    let listed: Vec<_> = cells
        .iter()
        .enumerate()
        .filter(is_listed)
        .map(|(_, cell)| cell)
        .collect();
    html! {
        ul.many { @for cell in &listed {
            li data-key=(cell.id) {
                a href=(instance_url(visitor, cell.id)) aria-current=[(cell.id == selected).then_some("true")] {
                    (cell.icon.with_aria_label(cell.state)) (cell.id)
                }
            }
        } }
        @if cells.len() > listed.len() {
            p.dim.small { (format_number(cells.len() - listed.len())) " more not shown (none failed)." }
        }
    }
}

async fn render_node_panel(visitor: &Visitor, id: &str, cells: &[Cell<'_>]) -> Result<Markup, ApiError> {
    let node = visitor
        .api
        .list::<Node>("/nodes", &[("deployment_id", &visitor.id), ("id", id)])
        .await?
        .items
        .pop();
    Ok(html! { aside.area.stack aria-labelledby="chosen" {
        div {
            (render_panel_title(visitor, id))
            p.dim { (node.as_ref().map_or("This node no longer exists.", |node| &node.type_name)) }
        }
        (instance_list(visitor, cells, ""))
        @if let Some(node) = node { section { h3 { "Properties" } (render_pairs(&node.properties, "No properties.")) } }
    } })
}

fn check_error(check: &CheckResult) -> String {
    error_cause(check.result.as_str().unwrap_or_default())
}

async fn render_instance_panel(visitor: &Visitor, id: &str, health: &DeploymentHealth) -> Result<Markup, ApiError> {
    let path = resource_path("node-instances", id);
    let log_filters = [("node_instance_id", id)];
    let (instance, lines) = tokio::join!(
        visitor.api.get::<NodeInstance>(&path, &[]),
        log::section(visitor, &log_filters)
    );
    let instance = instance?;
    let lines = lines?;
    let charts = charts::render_for_instance(visitor, &instance).await;
    let state = InstanceState {
        id: id.to_owned(),
        node_id: instance.node_id.0,
        state: instance.state,
        system_properties: instance.system_properties,
        has_configuration_drift: instance.has_configuration_drift,
    };
    let icon = state.icon(health);
    let is_started = state.state == "started";
    let caption = LEGEND
        .iter()
        .find(|(known, _)| *known == icon)
        .map_or("", |(_, caption)| caption);
    let checks: SystemProperties = stored::read(&state.system_properties);
    let relationships: Vec<Relationship<'_>> = stored::read(&instance.relationships);
    let details = html! { @match icon {
        StatusIcon::Failed if is_started && checks.has_failed_rollback() => {
            "The rollback of an update failed, so it may be partly updated."
        },
        StatusIcon::Failed if is_started => { @match &checks.status.result {
            serde_json::Value::Null => "Its status check failed.",
            serde_json::Value::String(error) => { "Its status check failed: " (error_cause(error)) },
            other => { "Its status check failed: " code { (other) } },
        } },
        _ if checks.has_pending_changes() => "An update has skipped a change of it. The next update applies it.",
        StatusIcon::Warning if checks.configuration_drift.has_failed() => {
            "Its drift check failed: " (check_error(&checks.configuration_drift))
        },
        StatusIcon::Warning => {
            "Its configuration differs from the blueprint. "
            @if !checks.configuration_drift.result.is_null() && !checks.configuration_drift.is_unknown() {
                code { (checks.configuration_drift.result) }
            }
        },
        _ if checks.status.is_unknown() => {
            "The result of its status check is unknown: " (check_error(&checks.status))
        },
        _ if checks.configuration_drift.is_unknown() => {
            "The result of its drift check is unknown: " (check_error(&checks.configuration_drift))
        },
        _ if health.reason.contains(id) => (capitalize(&health.reason)),
        _ => {},
    } };
    Ok(html! {
        aside.area.stack aria-labelledby="chosen" {
            div { (render_panel_title(visitor, id)) (status_line(icon, capitalize(caption) + ".", details)) }
            dl.pairs {
                dt { "State" } dd { (state.state) }
                dt { "Node" }
                dd {
                    a href={(visitor.resource_url("deployments", &visitor.id)) "?node=" (encode(&state.node_id))} {
                        (state.node_id)
                    }
                }
                @for relationship in relationships {
                    @let short_type = relationship.type_name.rsplit('.').next().unwrap_or_default();
                    dt { (capitalize(&short_type.replace('_', " "))) }
                    dd {
                        a href=(instance_url(visitor, relationship.target_id)) {
                            (relationship.target_id)
                        }
                    }
                }
            }
            (lines)
            section {
                h3 { "Runtime properties" }
                (render_pairs(&instance.runtime_properties, "No runtime properties."))
            }
            (charts)
        }
    })
}
