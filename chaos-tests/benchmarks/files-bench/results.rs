//! Collects and prints the benchmark results.

use std::time::Duration;

use conclave_chaos_tests::statistics::Sample;
use serde_json::{Value, json};

use crate::subject::WriteMethod;

/// The results of repeated trials of one scenario.
#[derive(Default)]
pub struct Trials {
    times: Sample,
    /// The file size, for scenarios with a large file.
    bytes: Option<u64>,
    /// Bytes transferred between nodes in each trial, as reported by the nodes.
    transferred_bytes: Vec<u64>,
    /// Bytes sent on the nodes' file replication connections in each trial, as reported by the kernel.
    wire_bytes: Vec<u64>,
}

/// Prints the table header.
pub fn print_header() {
    eprintln!("| | | way | p50 (ms) | p99 | min | max | trials | |");
    eprintln!("| --- | --- | --- | --- | --- | --- | --- | --- | --- |");
}

impl Trials {
    /// Adds the duration of one trial.
    pub fn add(&mut self, time: Duration) {
        self.times.add(time);
    }

    /// Sets the size of the file that the trials use.
    pub fn set_file_size(&mut self, bytes: u64) {
        self.bytes = Some(bytes);
    }

    /// Records the traffic of the last trial. `wire_bytes` is `None` if replication traffic cannot be separated from
    /// the client's upload.
    pub fn add_traffic(&mut self, transferred_bytes: u64, wire_bytes: Option<u64>) {
        self.transferred_bytes.push(transferred_bytes);
        self.wire_bytes.extend(wire_bytes);
    }

    /// Returns all results as JSON.
    pub fn json(&self) -> Value {
        let mut all = json!({ "s": self.times.0 });
        if let Some(bytes) = self.bytes {
            all["bytes"] = json!(bytes);
        }
        if !self.transferred_bytes.is_empty() {
            all["moved_bytes"] = json!(self.transferred_bytes);
            all["carried_bytes"] = json!(self.wire_bytes);
        }
        all
    }

    /// Prints one table row.
    pub fn print_row(&self, subject: &str, label: &str, method: WriteMethod) {
        let quantiles = [0.5, 0.99, 0.0, 1.0].map(|fraction| format!("{:.1}", self.times.quantile(fraction) * 1000.0));
        let mut notes = Vec::new();
        if let (Some(bytes), true) = (self.bytes, self.transferred_bytes.is_empty()) {
            notes.push(format!("{:.0} MiB/s", mib(bytes) / self.times.quantile(0.5)));
        }
        for (label, bytes) in [("moved", &self.transferred_bytes), ("on the wire", &self.wire_bytes)] {
            if !bytes.is_empty() {
                let all: Vec<String> = bytes.iter().map(|bytes| format!("{:.3}", mib(*bytes))).collect();
                notes.push(format!("{label} {} MiB", all.join(", ")));
            }
        }
        eprintln!(
            "| {subject} | {label} | {} | {} | {} | {} |",
            method.key(),
            quantiles.join(" | "),
            self.times.0.len(),
            notes.join("; ")
        );
    }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
