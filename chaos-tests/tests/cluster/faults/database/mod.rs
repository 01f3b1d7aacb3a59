//! PostgreSQL replication, failover and the proxy.

mod budgets;
mod cost_meter;
mod drills;
mod external;
mod failover;
mod identity;
mod list_cache;
mod proxy;
mod stale_reads;
mod wal_retention;
