//! Resources other than blueprints and deployments, tested with the unmodified clients of Cloudify 7.0.5.

mod groups;
mod labels_and_filters;
pub(crate) mod ldap;
mod ldap_accounts;
mod maintenance;
mod secrets;
mod secrets_providers;
