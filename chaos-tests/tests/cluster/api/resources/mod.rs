//! Resources other than blueprints and deployments, tested with the unmodified clients of Cloudify 7.0.5.

mod groups;
mod labels_and_filters;
pub(crate) mod ldap;
mod maintenance;
mod secrets;
