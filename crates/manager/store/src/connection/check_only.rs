//! Runs the handler of a request only for its checks, so that the console can show whether an action is available.
//!
//! Inside [`run`], the store locks no rows, and the work is dropped when it reaches its first write. A handler must
//! call [`stop`] before any other effect, and must not write from another task.

use std::sync::Arc;

use tokio::sync::Notify;

tokio::task_local! {
    static STOPPED: Arc<Notify>;
}

/// The extension of a request whose sender only wants to know whether it would be accepted. No client can set it.
#[derive(Debug, Clone, Copy)]
pub struct Requested;

/// The extension of the response to such a request, if no role of the sender has the route's permission.
#[derive(Debug, Clone, Copy)]
pub struct LacksPermission;

/// Returns the error with which `work` fails before its first effect.
pub async fn run<T, E>(work: impl Future<Output = Result<T, E>>) -> Result<(), E> {
    let stopped = Arc::new(Notify::new());
    tokio::select! {
        result = STOPPED.scope(Arc::clone(&stopped), work) => result.map(drop),
        () = stopped.notified() => Ok(()),
    }
}

pub fn is_active() -> bool {
    STOPPED.try_with(|_| ()).is_ok()
}

/// Marks the end of the checks. It never returns inside [`run`], and does nothing elsewhere.
pub async fn stop() {
    if STOPPED.try_with(|stopped| stopped.notify_one()).is_ok() {
        std::future::pending::<()>().await;
    }
}

/// Removes the final locking clause of a check's query. A row lock would make the check wait for other requests, and
/// would change the database's revision.
pub(crate) fn without_lock(sql: &str) -> &str {
    if !is_active() {
        return sql;
    }
    let unlocked = sql.strip_suffix("FOR UPDATE").or(sql.strip_suffix("FOR NO KEY UPDATE"));
    unlocked.unwrap_or(sql)
}
