//! Summary statistics for benchmark trials.

use std::time::Duration;

use serde_json::{Value, json};

/// The measurements of several trials, in seconds.
#[derive(Debug, Clone, Default)]
pub struct Sample(pub Vec<f64>);

impl Sample {
    /// Adds the measurement of one trial.
    pub fn add(&mut self, time: Duration) {
        self.0.push(time.as_secs_f64());
    }

    /// Returns a quantile, using the nearest-rank method.
    #[must_use]
    pub fn quantile(&self, fraction: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let rank = (fraction * sorted.len() as f64).ceil() as usize;
        sorted.get(rank.max(1) - 1).copied().unwrap_or(f64::NAN)
    }

    /// Returns the number of trials and the minimum, p50, p99 and maximum as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        json!({
            "trials": self.0.len(), "min": self.quantile(0.0), "p50": self.quantile(0.5), "p99": self.quantile(0.99),
            "max": self.quantile(1.0),
        })
    }

    /// Prints a table row to standard error: median, minimum, maximum and number of trials.
    pub fn print_row(&self, label: &str) {
        eprintln!(
            "| {label} | {:.2} | {:.2} | {:.2} | {} |",
            self.quantile(0.5),
            self.quantile(0.0),
            self.quantile(1.0),
            self.0.len()
        );
    }
}
