//! The web console in a real browser.

pub(crate) mod browser;
mod forms;
mod outlives;
mod switches;

use conclave_localcluster::Progress;

struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}
