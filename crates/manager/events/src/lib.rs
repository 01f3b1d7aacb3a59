//! Moves logs and events from operations and brokers into the database.
//!
//! [`EventSink`] stores the lines of a manager's own operations. [`EventPipeline`] stores the messages that other
//! producers publish to this node's broker, and deduplicates them.
//!
//! The wire format is described in docs/development/messages.md#format. This crate contains no AMQP code (see
//! `messaging`) and no SQL (see `store`).

mod content_ids;
mod database;
mod line_queue;
mod parking;
mod pipeline;
mod posted;
mod sink;
mod wire;

pub use pipeline::{EventPipeline, PipelineOptions, PipelineStatus};
pub use posted::{EventOrigin, parse_posted};
pub use sink::{EventSink, EventSinkStatus, LineFilter, ReservedLines};
pub use wire::{MalformedMessage, parse};
