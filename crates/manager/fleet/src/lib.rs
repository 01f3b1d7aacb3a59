//! The agents, as managers see them: who they are, how they come to their hosts and go, and how they are reached (docs/agents.md).
//!
//! Must not know: workflows, who runs which operation, HTTP routes.

mod accounts;
mod config;
mod enrolment;
mod error;
mod handle;
mod lifecycle;
mod plugins;
mod replies;
mod script;
mod ssh;

pub use config::AgentConfig;
pub use error::FleetError;
pub use handle::{Fleet, FleetOptions};
pub use lifecycle::Step;
