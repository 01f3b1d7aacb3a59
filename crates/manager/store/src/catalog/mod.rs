//! The resources that tenants upload or define for their deployments to use, and the files behind them.

pub(crate) mod blueprints;
pub(crate) mod file_cleanups;
pub(crate) mod file_references;
pub(crate) mod filters;
pub(crate) mod plugins;
pub(crate) mod plugins_updates;
pub(crate) mod sites;
