//! The cluster status API for operators, dashboards and load balancers. It requires no credentials and exposes no
//! secrets.

mod clock_skew;
mod collect;
mod events;
mod feed;
mod report;
mod router;
mod status;

pub use collect::collect;
pub use events::ClusterEvent;
pub use feed::ClusterEventFeed;
pub use report::{ComponentHealth, NodeReport};
pub(crate) use router::router;
pub use status::{Cause, ClusterStatus, Health, LeaderStatus, NodeStatus};
