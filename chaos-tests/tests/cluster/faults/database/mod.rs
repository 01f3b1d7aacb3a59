//! PostgreSQL replication, failover and the proxy.

mod drills;
mod external;
mod failover;
mod identity;
mod list_cache;
mod proxy;
mod wal_retention;
