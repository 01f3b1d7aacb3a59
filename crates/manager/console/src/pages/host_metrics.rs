//! The tab of a deployment's page that plots the metrics of its hosts.

use std::collections::BTreeSet;

use maud::{Markup, html};
use serde::Deserialize;

use super::charts::{self, Chart, HOST_CHARTS, MAX_LINES, Source};
use crate::api::{ApiError, total};
use crate::visitor::Visitor;

/// The maximum number of series whose metrics the tab offers.
const MAX_SERIES: usize = 5000;

#[derive(Deserialize)]
struct NodeSummary {
    id: String,
    host_id: Option<String>,
}

#[derive(Deserialize)]
struct HostInstance {
    id: String,
    node_id: String,
}

/// The hosts that the charts show together.
#[derive(Default)]
struct HostPage {
    sources: Vec<Source>,
    offset: usize,
    total: usize,
}

pub(super) async fn view(visitor: &Visitor) -> Result<Markup, ApiError> {
    let hosts = load_hosts(visitor).await?;
    if hosts.total == 0 {
        return Ok(html! { p.dim { "This deployment has no hosts, so it has no host metrics." } });
    }
    let plots = render_plots(visitor, &hosts.sources).await;
    Ok(html! { div.stack.host-metrics {
        @match plots {
            Ok(plots) => (plots),
            Err(error) => p.ill { "Failed to load the metrics: " (error.message) },
        }
        @if hosts.total > hosts.sources.len() { (render_pagination(visitor, &hosts)) }
    } })
}

async fn load_hosts(visitor: &Visitor) -> Result<HostPage, ApiError> {
    let deployment = ("deployment_id", visitor.id.as_str());
    let node_query = [deployment, ("_include", "id,host_id"), ("_get_all_results", "true")];
    let mut nodes = visitor.api.list::<NodeSummary>("/nodes", &node_query).await?.items;
    nodes.retain(|node| node.host_id.as_ref() == Some(&node.id));
    if nodes.is_empty() {
        return Ok(HostPage::default());
    }
    let offset = usize::from(visitor.param("hosts").parse::<u16>().unwrap_or(0));
    let offset_text = offset.to_string();
    let size_text = MAX_LINES.to_string();
    let mut query = vec![
        deployment,
        ("_include", "id,node_id"),
        ("_sort", "id"),
        ("_offset", offset_text.as_str()),
        ("_size", size_text.as_str()),
    ];
    for node in &nodes {
        query.push(("node_id", node.id.as_str()));
    }
    let instances = visitor.api.list::<HostInstance>("/node-instances", &query).await?;
    let source = |host: &HostInstance| Source {
        prefix: charts::series_prefix(&visitor.id, &host.node_id, &host.id),
        caption: host.id.clone(),
    };
    Ok(HostPage {
        sources: instances.items.iter().map(source).collect(),
        offset,
        total: total(&instances),
    })
}

/// Returns the names of the metrics that any of these hosts has sent.
async fn metric_names(visitor: &Visitor, hosts: &[Source]) -> Result<BTreeSet<String>, ApiError> {
    let mut names = BTreeSet::new();
    if hosts.is_empty() {
        return Ok(names);
    }
    let prefixes: Vec<String> = hosts.iter().map(|host| escape_regex(&host.prefix)).collect();
    let pattern = prefixes.join("|");
    let statement = format!("SHOW MEASUREMENTS WITH MEASUREMENT =~ /^({pattern})/ LIMIT {MAX_SERIES}");
    let results = charts::query::<(String,)>(visitor, &visitor.tenant, &statement).await?;
    for (series,) in results.into_iter().flatten().flat_map(|found| found.values) {
        let metric = hosts.iter().find_map(|host| series.strip_prefix(&host.prefix));
        names.extend(metric.map(str::to_owned));
    }
    Ok(names)
}

fn escape_regex(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_ascii_punctuation() {
            escaped.push_str(&format!("\\x{:02x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Returns the chart of the selected metric and the standard charts. Hosts that have none of these get a chart of their
/// first metric.
fn select_charts<'a>(names: &'a BTreeSet<String>, selected: &str) -> Vec<Chart<'a>> {
    let mut charts: Vec<Chart<'a>> = HOST_CHARTS.to_vec();
    charts.retain(|(_, _, metric, _)| names.contains(*metric));
    let fallback = names.first().filter(|_| charts.is_empty());
    if let Some(metric) = names.get(selected).or(fallback) {
        charts.insert(0, (metric.as_str(), "mean(value)", metric.as_str(), "true"));
    }
    charts
}

async fn render_plots(visitor: &Visitor, hosts: &[Source]) -> Result<Markup, ApiError> {
    let names = metric_names(visitor, hosts).await?;
    if names.is_empty() {
        return Ok(html! { p.dim {
            "These hosts have sent no metrics. An agent collects them if its node has the interface "
            code { "cloudify.interfaces.monitoring" } "."
        } });
    }
    let selected = select_charts(&names, visitor.param("metric"));
    let figures = charts::figures(visitor, &visitor.tenant, hosts, &selected).await?;
    Ok(html! {
        (charts::section(visitor, &figures))
        details.fold #metric-names {
            summary { "Plot another metric (" (names.len()) ")" }
            p.legend { @for name in &names { a href=(visitor.with_param("metric", name)) { (name) } } }
        }
    })
}

fn render_pagination(visitor: &Visitor, hosts: &HostPage) -> Markup {
    let end = hosts.offset + hosts.sources.len();
    let previous = hosts.offset.min(hosts.total).saturating_sub(MAX_LINES);
    html! { nav.row aria-label="Hosts" {
        @if !hosts.sources.is_empty() { span.dim { "Hosts " (hosts.offset + 1) " to " (end) " of " (hosts.total) } }
        @if hosts.offset > 0 { a.button href=(visitor.with_param("hosts", &previous.to_string())) { "Previous" } }
        @if end < hosts.total { a.button href=(visitor.with_param("hosts", &end.to_string())) { "Next" } }
    } }
}
