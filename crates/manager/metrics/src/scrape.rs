//! Scrapes the Prometheus metrics of all managers and stores them under the same names.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use conclave_net::{HttpsClient, NetError};
use conclave_operations::ApiAccess;
use conclave_runtime::job::{Job, Round, RoundError, RoundResult, Work};
use conclave_runtime::{Tasks, clock};

use crate::gap_detector::{GapDetector, Scrape};
use crate::handle::lock;
use crate::{Metrics, line_protocol};

/// The key that the managers' own metrics use instead of a tenant key.
pub(crate) const MANAGERS_KEY: &str = "managers";
pub(crate) const SCRAPE_INTERVAL: Duration = Duration::from_secs(10);
/// A round that starts this much before its time counts as punctual, because timers and the wall clock can differ.
const MAX_EARLINESS_MILLISECONDS: i64 = 500;
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);

/// The type and help text of one of the managers' own metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct MetricMetadata {
    #[serde(rename = "type")]
    kind: String,
    help: String,
    /// Always empty, because the text format has no units.
    unit: &'static str,
}

/// Records the `# HELP` and `# TYPE` comments of a page.
fn collect_metadata(page: &str, metadata: &mut BTreeMap<String, MetricMetadata>) {
    for line in page.lines() {
        let comment = |prefix| line.strip_prefix(prefix)?.split_once(' ');
        if let Some((name, help)) = comment("# HELP ") {
            help.clone_into(&mut metadata.entry(name.to_owned()).or_default().help);
        } else if let Some((name, kind)) = comment("# TYPE ") {
            kind.clone_into(&mut metadata.entry(name.to_owned()).or_default().kind);
        }
    }
}

/// Maps a Prometheus label to an InfluxDB tag. The field is named `value`, so a tag cannot have that name.
pub(crate) fn label_to_tag(label: &str) -> &str {
    if label == "value" { "text" } else { label }
}

pub(crate) fn tag_to_label(tag: &str) -> &str {
    if tag == "text" { "value" } else { tag }
}

/// Converts a line of the Prometheus text format and appends it to `text`. Returns `None` if the line is not a sample.
fn append_sample(text: &mut String, line: &str, node: &str, milliseconds: i64) -> Option<()> {
    let (series, value) = line.rsplit_once(' ').filter(|_| !line.starts_with('#'))?;
    let (name, labels) = series.trim_end_matches("\"}").split_once('{').unwrap_or((series, ""));
    let labels = labels.split("\",").filter_map(|label| label.split_once("=\""));
    let tags: Vec<_> = labels
        .map(|(name, text)| (label_to_tag(name), text))
        .chain([("instance", node)])
        .collect();
    line_protocol::add(text, &[name], &tags, value.parse().ok()?, milliseconds).then_some(())
}

impl Metrics {
    /// Returns the descriptions of the managers' own metrics that were scraped since startup, by name.
    pub fn metadata(&self) -> BTreeMap<String, MetricMetadata> {
        lock(&self.metadata).clone()
    }

    pub(crate) fn start_scraper(self: &Arc<Self>, tasks: &Tasks) {
        let options = &self.options;
        let job = Job::new("metrics of the managers").needs(&options.ready).quiet();
        let access = ApiAccess::new(Vec::new(), options.status_port, options.identity.ca_bundle.clone());
        let scraper = Scraper {
            metrics: Arc::clone(self),
            client: HttpsClient::trusting(&access.authorities),
            access,
            next_round: 0,
            gaps: None,
        };
        tasks.spawn_job(job, scraper);
    }

    async fn store_page(&self, node: &str, page: &str) {
        collect_metadata(page, &mut lock(&self.metadata));
        let mut text = String::new();
        let now = clock::now().as_millisecond();
        let count = page
            .lines()
            .filter_map(|line| append_sample(&mut text, line, node, now))
            .count();
        self.enqueue_lines(MANAGERS_KEY, &text, count as u64).await;
    }
}

struct Scraper {
    metrics: Arc<Metrics>,
    client: Result<HttpsClient, NetError>,
    access: ApiAccess,
    /// The time of the next round in milliseconds.
    next_round: i64,
    /// It is absent until the first round.
    gaps: Option<GapDetector>,
}

/// Returns the next multiple of the interval, so that all nodes sample at the same times and see the same events.
fn next_round_after(started: i64) -> i64 {
    let interval = SCRAPE_INTERVAL.as_millis() as i64;
    ((started + MAX_EARLINESS_MILLISECONDS) / interval + 1) * interval
}

impl Work for Scraper {
    async fn round(&mut self) -> RoundResult {
        let started = clock::now().as_millisecond();
        self.next_round = next_round_after(started);
        let Some(gaps) = &mut self.gaps else {
            // A sample between two rounds would hide the other nodes' last sample of this node's outage from the copy.
            self.gaps = Some(GapDetector::new(started));
            return Ok(Round::Done);
        };
        let client = match &self.client {
            Ok(client) => client,
            Err(error) => {
                tracing::error!(%error, "failed to store the managers' own metrics");
                return Ok(Round::Stopped);
            }
        };
        let options = &self.metrics.options;
        let nodes = options.brokers.borrow().clone();
        let mut result = Ok(Round::Done);
        let mut failed = 0;
        for node in &nodes {
            let page = match fetch_page(client, self.access.url(&node.host, "/metrics")).await {
                Ok(page) => format!("up 1\n{page}"),
                Err(error) => {
                    // Another node that is down has its own cause in the status.
                    if node.name == options.identity.name {
                        result = Err(error);
                    }
                    failed += 1;
                    "up 0".to_owned()
                }
            };
            self.metrics.store_page(&node.name, &page).await;
        }
        let scrape = Scrape {
            time: started,
            has_reached_majority: 2 * failed < nodes.len(),
            dropped: self.metrics.dropped.load(Relaxed),
        };
        if let Some(since) = gaps.observe(&scrape) {
            self.metrics.report_gap(since);
        }
        result
    }

    fn next_delay(&self) -> Option<Duration> {
        let remaining = u64::try_from(self.next_round - clock::now().as_millisecond()).unwrap_or(0);
        // The wall clock may have been set back.
        Some(Duration::from_millis(remaining).min(2 * SCRAPE_INTERVAL))
    }
}

async fn fetch_page(client: &HttpsClient, url: String) -> Result<String, RoundError> {
    let request = http::Request::get(&url).body(Default::default())?;
    let response = client.send(request, SCRAPE_TIMEOUT).await?;
    if response.status != 200 {
        return Err(format!("{url} responded with status {}", response.status).into());
    }
    Ok(String::from_utf8_lossy(&response.body).into_owned())
}
