//! Stores what all managers show to Prometheus, by the same names.

use std::time::Duration;

use conclave_net::HttpsClient;
use conclave_operations::ApiAccess;
use conclave_runtime::clock;

use crate::{Metrics, lines};

/// In the place of a tenant's.
pub(crate) const MARK: &str = "managers";
const PERIOD: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(3);

/// InfluxDB's field is called `value`, so no tag can be.
pub(crate) fn tag_of(label: &str) -> &str {
    if label == "value" { "text" } else { label }
}

pub(crate) fn label_of(tag: &str) -> &str {
    if tag == "text" { "value" } else { tag }
}

/// Adds a line of Prometheus' text format, if it is a sample.
fn convert(text: &mut String, line: &str, node: &str, milliseconds: i64) -> Option<()> {
    let (series, value) = line.rsplit_once(' ').filter(|_| !line.starts_with('#'))?;
    let (name, labels) = series.trim_end_matches("\"}").split_once('{').unwrap_or((series, ""));
    let labels = labels.split("\",").filter_map(|label| label.split_once("=\""));
    let tags: Vec<_> = labels
        .map(|(name, text)| (tag_of(name), text))
        .chain([("instance", node)])
        .collect();
    lines::add(text, &[name], &tags, value.parse().ok()?, milliseconds).then_some(())
}

impl Metrics {
    pub(crate) async fn scrape(&self) {
        let access = ApiAccess::new(
            Vec::new(),
            self.options.status_port,
            self.options.identity.authorities.clone(),
        );
        let client = match HttpsClient::trusting(&access.authorities) {
            Ok(client) => client,
            Err(error) => return tracing::error!(%error, "failed to store the managers' own metrics"),
        };
        let mut ticks = tokio::time::interval(PERIOD);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let nodes = self.options.brokers.borrow().clone();
            for node in nodes {
                let Ok(request) = http::Request::get(access.url(&node.host, "/metrics")).body(Default::default())
                else {
                    continue;
                };
                let page = match client.send(request, TIMEOUT).await {
                    Ok(answer) if answer.status == 200 => format!("up 1\n{}", String::from_utf8_lossy(&answer.body)),
                    _ => "up 0".to_owned(),
                };
                let (mut text, now) = (String::new(), clock::now().as_millisecond());
                let count = page
                    .lines()
                    .filter_map(|line| convert(&mut text, line, &node.name, now))
                    .count();
                self.store(MARK, &text, count as u64).await;
            }
        }
    }
}
