//! Prints the progress of a restore to standard error.

use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_backup::{ProgressFn, RestoreProgress};
use parking_lot::Mutex;

use crate::cluster::NodeArgs;

const PRINT_INTERVAL: Duration = Duration::from_secs(3);

/// Returns a callback that prints a line when a step begins, and then every few seconds.
pub(super) fn printer(node: &NodeArgs) -> Arc<ProgressFn> {
    if node.is_json() {
        return Arc::new(|_| {});
    }
    let last_printed = Mutex::new(None::<(Discriminant<RestoreProgress>, Instant)>);
    Arc::new(move |progress| {
        let step = discriminant(&progress);
        let mut last = last_printed.lock();
        if last.is_none_or(|(last_step, at)| last_step != step || at.elapsed() >= PRINT_INTERVAL) {
            eprintln!("{}", describe(progress));
            *last = Some((step, Instant::now()));
        }
    })
}

fn describe(progress: RestoreProgress) -> String {
    let mib = |done: u64, total: u64| format!("{} of {} MiB", done >> 20, total.div_ceil(1 << 20));
    match progress {
        RestoreProgress::Downloading { done, total } => format!("downloading the base backup: {}", mib(done, total)),
        RestoreProgress::Replaying { done, total } => format!("replaying WAL: {done} of {total} segments"),
        RestoreProgress::Checking => "checking the database's pages".to_owned(),
        RestoreProgress::Files { done, total } => format!("reading files: {}", mib(done, total)),
    }
}
