//! PostgreSQL replication, failover and the proxy.

mod drills;
mod external;
mod failover;
mod list_cache;
mod proxy;
mod wal_retention;
