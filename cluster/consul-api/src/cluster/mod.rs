//! The cluster status API for operators, dashboards and load balancers. It requires no credentials and exposes no
//! secrets.

mod assess;
mod cause_code;
mod clock_skew;
mod collect;
mod drills;
mod events;
mod feed;
mod history;
mod records;
#[cfg(test)]
mod reference;
mod report;
mod router;
mod status;
mod status_metrics;

pub use cause_code::{CauseCode, Severity};
pub use collect::collect;
pub use drills::{DrillReport, LatencySample, Objective, Phase, StepReport};
pub use events::ClusterEvent;
pub use feed::ClusterEventFeed;
pub(crate) use history::record_while_leader;
pub use history::{Webhook, WebhookError, WebhookStatus};
pub use report::{ComponentHealth, NodeReport};
pub(crate) use router::router;
pub use status::{Cause, ClusterStatus, Health, LeaderStatus, NodeStatus};
