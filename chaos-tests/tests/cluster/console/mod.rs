//! Tests of the web console in a real browser.

pub(crate) mod browser;
mod dangerous_actions;
mod estate;
mod forms;
mod health;
mod jobs;
mod policies;
mod roles;
mod run_form;
mod webhooks;
mod working_day;

use conclave_localcluster::Progress;

pub(crate) struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}
