//! A metric data point in Cloudify's message format.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// One measurement. Its strings are borrowed from the message.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Point<'a> {
    /// The node instance ID.
    #[serde(borrow)]
    pub node_id: Cow<'a, str>,
    /// The collector name, such as `cpu`.
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    /// The metric name, such as `total_user`.
    #[serde(borrow)]
    pub path: Cow<'a, str>,
    /// The name that policies match on: `<deployment>.<node>.<instance>.<name>.<path>`.
    #[serde(borrow)]
    pub service: Cow<'a, str>,
    /// The value. A point without a value is only a sign of life.
    pub metric: Option<f64>,
    /// Unix time in seconds, according to the sender's clock.
    pub time: Option<f64>,
    /// Seconds for which the agent has buffered the point.
    pub delay: Option<f64>,
    /// The state, used by custom policies.
    pub state: Option<String>,
    /// Seconds within which the next point is due.
    pub ttl: Option<f64>,
    /// Free text that is passed to triggers.
    pub description: Option<String>,
}
