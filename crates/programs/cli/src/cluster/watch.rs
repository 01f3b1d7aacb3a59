//! `conclave cluster watch`: prints cluster events as they happen.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use conclave_net::HttpsClient;
use http_body_util::{BodyExt, Full};
use serde_json::Value;

use super::{NodeArgs, identity, status};
use crate::out::print_line;

/// Timeout for the response headers.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout for the event stream. A live node sends a comment at least every ten seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
/// Delay between attempts to reconnect.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum line length. Real events are much shorter.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Prints the status once and then each event, until interrupted. If the node goes down, the command reconnects and
/// resumes with the next event.
pub(super) async fn watch(node: &NodeArgs) -> Result<()> {
    let config = node.load()?;
    let client = HttpsClient::trusting(&identity(&config)?.ca_bundle)?;
    let url = format!(
        "https://{}/v1/cluster/events",
        conclave_net::host_port(&config.node.address, config.ports.status)
    );
    if !node.json {
        status::status(node).await?;
    }
    let mut parser = EventParser::default();
    tokio::select! {
        result = follow(node, &client, &url, &mut parser) => result,
        interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
    }
}

async fn follow(node: &NodeArgs, client: &HttpsClient, url: &str, parser: &mut EventParser) -> Result<()> {
    let mut is_disconnected = false;
    loop {
        match read(node, client, url, parser).await {
            Err(error) if !is_disconnected && parser.last_event_id.is_none() => return Err(error),
            Err(error) if !is_disconnected => {
                eprintln!("{error:#}; waiting for the node to respond again");
                is_disconnected = true;
            }
            Err(_) => {}
            Ok(()) => is_disconnected = false,
        }
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}

/// Reads and prints events from one connection until it closes.
async fn read(node: &NodeArgs, client: &HttpsClient, url: &str, parser: &mut EventParser) -> Result<()> {
    let mut request = http::Request::get(url);
    if let Some(last) = &parser.last_event_id {
        request = request.header("last-event-id", last);
    }
    let response = client
        .send_streaming(request.body(Full::new(Bytes::new()))?, OPEN_TIMEOUT)
        .await
        .context("this node is not responding")?;
    if response.status() != 200 {
        bail!("{url} responded with {}", response.status());
    }
    parser.reset();
    let mut body = response.into_body();
    loop {
        let frame = tokio::time::timeout(IDLE_TIMEOUT, body.frame())
            .await
            .context("this node has stopped sending events")?;
        let Some(frame) = frame else { return Ok(()) };
        let Ok(data) = frame.context("the connection was lost")?.into_data() else {
            continue;
        };
        for event in parser.feed(&data)? {
            print(node, &event);
        }
    }
}

fn print(node: &NodeArgs, event: &Value) {
    if node.json {
        print_line(event);
        return;
    }
    let text = |key: &str| event[key].as_str().unwrap_or_default();
    print_line(format!("{} {:<13} {}", text("at"), text("kind"), text("text")));
}

/// Parser for the subset of server-sent events (WHATWG HTML, section 9.2) that Conclave nodes use.
#[derive(Default)]
struct EventParser {
    /// ID of the last complete event.
    last_event_id: Option<String>,
    partial_line: Vec<u8>,
    id: Option<String>,
    data: String,
}

impl EventParser {
    /// Discards any partial event when a new connection starts. The server sends that event again.
    fn reset(&mut self) {
        self.partial_line.clear();
        self.id = None;
        self.data.clear();
    }

    fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Value>> {
        let mut events = Vec::new();
        for byte in bytes {
            if *byte != b'\n' {
                if self.partial_line.len() >= LINE_BYTES_MAX {
                    bail!("the node sent a line that is too long");
                }
                self.partial_line.push(*byte);
                continue;
            }
            let line = std::mem::take(&mut self.partial_line);
            let line = String::from_utf8_lossy(&line);
            let line = line.trim_end_matches('\r');
            let value = |field: &str| {
                line.strip_prefix(field)
                    .map(|value| value.strip_prefix(' ').unwrap_or(value))
            };
            if let Some(data) = value("data:") {
                self.data.push_str(data);
            } else if let Some(id) = value("id:") {
                self.id = Some(id.to_owned());
            } else if line.is_empty() && !self.data.is_empty() {
                let event = serde_json::from_str(&self.data).context("failed to parse an event")?;
                self.data.clear();
                self.last_event_id = self.id.take().or(self.last_event_id.take());
                events.push(event);
            }
        }
        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_parsed_across_chunk_boundaries() {
        let stream = b": hello\n\nevent: leader\nid: 4\ndata: {\"text\":\"a\"}\n\n:\n\nid: 5\r\n\
            data:{\"text\":\"b\"}\r\n\r\nid: 6\ndata: {";
        for cut in 0..stream.len() {
            let mut parser = EventParser::default();
            let mut events = parser.feed(&stream[..cut]).unwrap();
            events.extend(parser.feed(&stream[cut..]).unwrap());
            assert_eq!(
                events,
                [serde_json::json!({"text": "a"}), serde_json::json!({"text": "b"})]
            );
            assert_eq!(parser.last_event_id.as_deref(), Some("5"));
        }
    }

    #[test]
    fn reconnect_resumes_after_the_last_complete_event() {
        let mut parser = EventParser::default();
        parser.feed(b"id: 1\ndata: {}\n\nid: 2\ndata: {\"x").unwrap();
        parser.reset();
        assert_eq!(parser.last_event_id.as_deref(), Some("1"));
        assert_eq!(parser.feed(b"id: 2\ndata: {}\n\n").unwrap().len(), 1);
        assert!(parser.feed(b"data: {\n\n").is_err());
    }
}
