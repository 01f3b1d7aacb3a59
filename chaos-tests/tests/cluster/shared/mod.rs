//! Tests that need real nodes but do not disrupt them. They share one cluster, and each has its own tenant.

mod cfy;
mod console;
mod consul;
mod metrics;
