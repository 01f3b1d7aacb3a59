//! The cluster settings (docs/operations/maintenance.md#cluster-settings): their stored form, and their way into the
//! running components.

mod agreement;
mod hooks;
mod live;
mod restart;
pub mod sources;
mod stored;
mod sync;

pub use agreement::{is_long_term_retention, node_retention, shortened_retention};
pub use live::{AgreedRetention, LiveSettings};
pub use stored::{ClusterSettings, HIDDEN, read_file};
pub use sync::StartCheck;
