//! Runs a query for a user who cannot see all deployments of a tenant.
//!
//! InfluxDB grants access only to whole databases. It never combines the points of different series, though, so the
//! hidden ones can be removed from its response.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use conclave_metrics::{MetricsScope, ResponseFormat};
use conclave_runtime::compute;
use conclave_services::{Error, Result};
use conclave_store::TenantUser;
use regex::Regex;

use super::influxdb_response::{Page, QueryResponse};
use super::metrics_error;
use super::series_visibility::{SeriesVisibility, candidate_ids};
use crate::state::RestState;

/// The parameters that are not forwarded as they are. The filter needs the whole response in one piece.
const REPLACED_PARAMETERS: [&str; 4] = ["q", "chunked", "chunk_size", "pretty"];

/// Matches a statement that lists names, and captures its pagination.
#[expect(clippy::expect_used, reason = "the pattern is a constant")]
static NAME_LIST: LazyLock<Regex> = LazyLock::new(|| {
    let list = r"(?is)^(?<list>\s*SHOW\s+(?:MEASUREMENTS|SERIES)\b.*?)";
    let page = r"(?:\s+LIMIT\s+(?<limit>[0-9]{1,9}))?(?:\s+OFFSET\s+(?<offset>[0-9]{1,9}))?\s*$";
    Regex::new(&[list, page].concat()).expect("the pattern is valid")
});

/// Matches the statements whose results count hidden series too, including a list whose pagination was not recognized.
#[expect(clippy::expect_used, reason = "the pattern is a constant")]
static COUNTS_ALL_SERIES: LazyLock<Regex> = LazyLock::new(|| {
    let alternatives = [
        r"EXPLAIN\b",
        r"SHOW\s[\sA-Z]*\bCARDINALITY\b",
        r"SHOW\s+(?:MEASUREMENTS|SERIES)\b.*\b(?:LIMIT|OFFSET)(?:\s|\$|/\*|--)",
    ];
    Regex::new(&format!(r"(?is)^\s*(?:{})", alternatives.join("|"))).expect("the pattern is valid")
});

pub(super) async fn run(
    state: &RestState,
    reader: &TenantUser,
    query: &str,
    parameters: &[(String, String)],
    format: ResponseFormat,
) -> Result<(u16, String)> {
    let (query, pages) = extract_pages(query)?;
    let forwarded = forwarded_parameters(query, parameters, format);
    let scope = MetricsScope::Tenant(&reader.tenant);
    let answer = state.metrics.query(scope, &forwarded, ResponseFormat::Json).await;
    let (status, body) = answer.map_err(metrics_error)?;

    let (mut response, deployment_ids) = compute(move || parse(&body)).await??;
    let visibility = SeriesVisibility::new(state.store.series_owners(reader, &deployment_ids).await?);
    let is_pretty = parameters
        .iter()
        .any(|(name, value)| name == "pretty" && value == "true");
    let render = move || {
        response.retain(|series| visibility.is_visible(series), &pages)?;
        match format {
            ResponseFormat::Csv => response.to_csv(),
            ResponseFormat::Json if is_pretty => serde_json::to_string_pretty(&response),
            ResponseFormat::Json => serde_json::to_string(&response).map(|json| json + "\n"),
        }
    };
    Ok((status, compute(render).await??))
}

/// Removes `LIMIT` and `OFFSET` from the lists of names, because they must count only the visible names. Returns the
/// remaining query, and the page of each statement.
fn extract_pages(query: &str) -> Result<(String, Vec<Page>)> {
    let mut statements = Vec::new();
    let mut pages = Vec::new();
    for statement in query.split(';').filter(|statement| !statement.trim().is_empty()) {
        let (statement, page) = extract_page(statement);
        if COUNTS_ALL_SERIES.is_match(statement) {
            return Err(Error::forbidden(format!(
                "q: the statement {:.60} is permitted only to the tenant's managers, because it counts the series of \
                 private deployments too",
                statement.trim()
            )));
        }
        statements.push(statement);
        pages.push(page);
    }
    Ok((statements.join(";"), pages))
}

fn extract_page(statement: &str) -> (&str, Page) {
    let Some(captures) = NAME_LIST.captures(statement) else {
        return (statement, Page::default());
    };
    let text = |name| captures.name(name).map(|found| found.as_str());
    let number = |name| text(name).and_then(|digits| digits.parse::<usize>().ok());
    let page = Page {
        limit: number("limit").filter(|limit| *limit > 0),
        offset: number("offset").unwrap_or(0),
    };
    (text("list").unwrap_or(statement), page)
}

fn forwarded_parameters(query: String, given: &[(String, String)], format: ResponseFormat) -> Vec<(String, String)> {
    let mut parameters = given.to_vec();
    parameters.retain(|(name, _)| !REPLACED_PARAMETERS.contains(&name.as_str()));
    parameters.push(("q".into(), query));
    let has_epoch = parameters.iter().any(|(name, _)| name == "epoch");
    if format == ResponseFormat::Csv && !has_epoch {
        // InfluxDB's CSV has numeric times by default, but its JSON does not.
        parameters.push(("epoch".into(), "ns".into()));
    }
    parameters
}

/// Returns the response, and the IDs of the deployments that its series could belong to.
fn parse(body: &str) -> serde_json::Result<(QueryResponse, Vec<String>)> {
    let response: QueryResponse = serde_json::from_str(body)?;
    let names = response.series_names()?;
    let ids: BTreeSet<&str> = names.iter().flat_map(|name| candidate_ids(name)).collect();
    let ids = ids.into_iter().map(str::to_owned).collect();
    Ok((response, ids))
}
