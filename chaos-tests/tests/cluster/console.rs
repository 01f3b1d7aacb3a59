//! The web console in a real browser.

mod browser;
mod forms;
mod outlives;
mod roles;
mod switches;

use conclave_localcluster::Progress;

struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}
