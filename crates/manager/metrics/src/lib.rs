//! Metrics: from all brokers into this node's InfluxDB and past the policies, and out again by queries (docs/metrics.md).
//!
//! Every node has all of them, and none is the record: what cannot be stored is dropped and counted. Policies go on without InfluxDB.
//!
//! Must not know: who may read what, HTTP routes.

mod firing;
mod handle;
mod influx;
mod intake;
mod lines;
mod managers;
mod panel;
mod pending;
mod rolling;
mod rollup;
mod rollups;
mod rows;
mod samples;
mod server;
mod watch;
mod writer;

pub use handle::{Metrics, MetricsOptions, Whose};
pub use influx::MetricsError;
