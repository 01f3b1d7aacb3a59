//! Tests of the web console in a real browser.

mod available_actions;
pub(crate) mod browser;
mod dangerous_actions;
mod estate;
mod form_results;
mod form_samples;
mod forms;
mod health;
mod jobs;
mod live_updates;
mod policies;
mod releases;
mod roles;
mod run_form;
mod values;
mod webhooks;
mod working_day;

use conclave_localcluster::Progress;

pub(crate) struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}
