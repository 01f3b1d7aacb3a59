//! Consumes metrics from all brokers, stores them in this node's InfluxDB, feeds them to policies, and serves queries
//! (docs/applications/metrics.md).
//!
//! Every node stores all metrics, and no copy is authoritative. Points that cannot be stored are dropped and counted.
//! Policies keep working without InfluxDB.
//!
//! This crate must not depend on authorization of reads or on HTTP routes.

mod auto_heal;
mod damage;
mod file_listing;
mod firing;
mod firing_queue;
mod gap_detector;
mod handle;
mod heal_cache;
mod heal_inputs;
mod history_copy;
mod history_merge;
mod history_protocol;
mod history_source;
mod influx;
mod ingest;
mod line_protocol;
mod panel;
mod point_file;
mod retention;
mod rollup;
mod rollup_cache;
mod rollup_sync;
mod rows;
mod samples;
mod scrape;
mod server;
mod server_files;
mod watch;
mod write_buffer;
mod writer;

pub use handle::{Metrics, MetricsOptions, MetricsScope, RecordLoss};
pub use history_protocol::{HISTORY_PATH, HistoryRequest};
pub use influx::{MetricsError, ResponseFormat};
pub use scrape::MetricMetadata;
