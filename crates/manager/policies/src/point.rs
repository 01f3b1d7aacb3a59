//! One measurement, as the original's messages have it.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// Its texts are borrowed from its message.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Point<'a> {
    /// The node instance.
    #[serde(borrow)]
    pub node_id: Cow<'a, str>,
    /// Of the collector, such as `cpu`.
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    /// Of the metric, such as `total_user`.
    #[serde(borrow)]
    pub path: Cow<'a, str>,
    /// What policies choose by: `<deployment>.<node>.<instance>.<name>.<path>`.
    #[serde(borrow)]
    pub service: Cow<'a, str>,
    /// The value. A point without one is a sign of life.
    pub metric: Option<f64>,
    /// Seconds of Unix time, by its sender's clock.
    pub time: Option<f64>,
    /// For policies of the blueprint's own.
    pub state: Option<String>,
    /// Seconds within which the next is to come.
    pub ttl: Option<f64>,
    /// For triggers.
    pub description: Option<String>,
}
