//! Tests that need real nodes but do not harm them. They share one cluster, with a tenant each.

mod cfy;
mod console;
mod consul;
mod metrics;
