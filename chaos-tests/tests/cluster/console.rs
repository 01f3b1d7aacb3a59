//! Tests of the web console in a real browser.

pub(crate) mod browser;
mod cluster_page;
mod estate;
mod forms;
mod health;
mod jobs;
mod page_failover;

use conclave_localcluster::Progress;

struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}
