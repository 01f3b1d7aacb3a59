//! Tests of the web console in a real browser.

pub(crate) mod browser;
mod cluster_page;
mod forms;
mod page_failover;

use conclave_localcluster::Progress;

struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}
