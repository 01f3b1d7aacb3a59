//! Logs and events on their way between operations, brokers and the record.
//!
//! [`EventOutlet`] stores the lines of a manager's own operations. [`EventPipeline`] stores what others publish to this node's broker, each
//! message once.
//!
//! Wire format: docs/reference/messages.md#format. This crate knows nothing of AMQP (`messaging` does) and of SQL
//! (`store` does).

mod identity;
mod outlet;
mod parking;
mod pipeline;
mod posted;
mod recent;
mod record;
mod retention;
mod wire;

pub use outlet::{EventOutlet, OutletStatus};
pub use pipeline::{EventPipeline, PipelineOptions, PipelineStatus};
pub use posted::{Poster, posted};
pub use retention::expire;
pub use wire::{Malformed, parse};
