//! Tests of the web console in a real browser.

pub(crate) mod browser;
mod estate;
mod forms;
mod health;
mod jobs;
mod roles;

use conclave_localcluster::Progress;

pub(crate) struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}
