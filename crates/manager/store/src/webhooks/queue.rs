//! The rules that the queues of hooks and of webhooks share, as SQL over the columns that both tables have.
//!
//! A claim counts an attempt and postpones its row by a lease. The number of the attempt fences its result.

/// Condition: no attempt is running or waiting for its delay. A time that is far ahead was stored by a wrong clock.
pub(super) const IS_DUE: &str = "next_attempt_at NOT BETWEEN now() + interval '1 ms' AND now() + interval '1 hour'";
/// Assignments that begin an attempt. `$2` is the lease in seconds.
pub(super) const CLAIM: &str = "attempts = attempts + 1, next_attempt_at = now() + make_interval(secs => $2)";
/// Condition: the row has waited so long that it is given up.
pub(super) const IS_EXPIRED: &str = "created_at < health.trusted_now() - interval '3 days'";
