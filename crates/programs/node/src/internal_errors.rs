//! Decides whether users' requests keep getting internal errors. This module does no I/O.
//!
//! The decision ignores the share of successful requests, because reads and health probes would hide failing writes.
//! One user's request can therefore raise the cause, so readiness and failover must never depend on it.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// This many errors within [`WINDOW`] raise the cause.
const THRESHOLD: usize = 3;
const WINDOW: Duration = Duration::from_secs(300);
/// Errors that are closer together count as one, because a single fault can fail all concurrent requests.
const MIN_SPACING: Duration = Duration::from_secs(2);
/// A route has recovered when it has succeeded since its last error, and that error is this old.
const RECOVERED_AFTER: Duration = Duration::from_secs(20);
/// A route that has not succeeded is forgotten after this time, so that the cause also ends on an idle node.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(90);
/// Clients choose the method, so the number of routes needs a limit.
const MAX_ROUTES: usize = 64;
const NAMED_ROUTES: usize = 3;

#[derive(Default)]
pub(crate) struct InternalErrors {
    /// The times of the latest errors that count, oldest first.
    counted: VecDeque<Instant>,
    /// The key is a method and a path template, which contains no tenant's data.
    routes: BTreeMap<String, FailingRoute>,
    is_raised: bool,
}

struct FailingRoute {
    errors: u64,
    last_error: Instant,
    has_succeeded: bool,
}

impl FailingRoute {
    fn has_ended(&self, now: Instant) -> bool {
        let quiet_period = if self.has_succeeded {
            RECOVERED_AFTER
        } else {
            FORGOTTEN_AFTER
        };
        now.duration_since(self.last_error) >= quiet_period
    }
}

impl InternalErrors {
    /// Records a response. Only 500 is an internal error: a 503 has its own cause, such as a failover. A client error
    /// does not show that the route works.
    pub(crate) fn record(&mut self, now: Instant, status: u16, route: impl FnOnce() -> String) {
        self.expire(now);
        if status == 500 {
            self.record_error(now, route());
        } else if status < 400
            && !self.routes.is_empty()
            && let Some(failing) = self.routes.get_mut(&route())
        {
            failing.has_succeeded = true;
        }
    }

    fn record_error(&mut self, now: Instant, route: String) {
        if self.routes.len() < MAX_ROUTES || self.routes.contains_key(&route) {
            let earlier_errors = self.routes.get(&route).map_or(0, |failing| failing.errors);
            let failing = FailingRoute {
                errors: earlier_errors + 1,
                last_error: now,
                has_succeeded: false,
            };
            self.routes.insert(route, failing);
        }
        if self
            .counted
            .back()
            .is_none_or(|last| now.duration_since(*last) >= MIN_SPACING)
        {
            self.counted.push_back(now);
        }
        self.counted.retain(|time| now.duration_since(*time) < WINDOW);
        self.is_raised |= self.counted.len() >= THRESHOLD;
    }

    fn expire(&mut self, now: Instant) {
        self.routes.retain(|_, failing| !failing.has_ended(now));
        self.is_raised &= !self.routes.is_empty();
    }

    /// Returns the description of the cause while it lasts.
    pub(crate) fn cause(&mut self, now: Instant) -> Option<String> {
        self.expire(now);
        if !self.is_raised {
            return None;
        }
        let mut routes = Vec::from_iter(&self.routes);
        routes.sort_by_key(|(_, failing)| std::cmp::Reverse(failing.errors));
        routes.truncate(NAMED_ROUTES);
        let describe = |(route, failing): (&String, &FailingRoute)| format!("{} of {route}", failing.errors);
        let counts: Vec<String> = routes.into_iter().map(describe).collect();
        Some(format!(
            "requests keep failing with an internal error ({}); the manager's log has the errors",
            counts.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: &str = "PUT /deployments/{id}";
    const READ: &str = "GET /deployments/{id}";

    /// A node whose times are given in seconds since its start.
    struct Node {
        started: Instant,
        errors: InternalErrors,
    }

    impl Node {
        fn new() -> Self {
            Self {
                started: Instant::now(),
                errors: InternalErrors::default(),
            }
        }

        /// Returns a node whose last write failed at second 4.
        fn with_failing_writes() -> Self {
            let mut node = Self::new();
            for second in [0, 2, 4] {
                assert_eq!(node.cause(second), None);
                node.respond(second, 500, WRITE);
            }
            assert!(node.cause(4).is_some());
            node
        }

        fn respond(&mut self, second: u64, status: u16, route: &str) {
            let now = self.started + Duration::from_secs(second);
            self.errors.record(now, status, || route.to_owned());
        }

        fn cause(&mut self, second: u64) -> Option<String> {
            self.errors.cause(self.started + Duration::from_secs(second))
        }
    }

    #[test]
    fn single_errors_and_single_bursts_raise_nothing() {
        let mut node = Node::new();
        for second in (0..3600).step_by(200) {
            for _ in 0..50 {
                node.respond(second, 500, WRITE);
                assert_eq!(node.cause(second), None);
            }
        }
    }

    #[test]
    fn a_failover_and_client_errors_raise_nothing() {
        let mut node = Node::new();
        for second in 0..600 {
            for status in [400, 401, 404, 409, 429, 501, 502, 503, 504] {
                node.respond(second, status, WRITE);
            }
            assert_eq!(node.cause(second), None);
        }
    }

    #[test]
    fn successful_requests_do_not_hide_failing_writes() {
        let mut node = Node::with_failing_writes();
        for second in 5..600 {
            node.respond(second, 200, READ);
            node.respond(second, 200, "GET /ok");
            node.respond(second, 401, WRITE);
            if second % 60 == 0 {
                node.respond(second, 500, WRITE);
            }
            assert!(node.cause(second).is_some(), "at second {second}");
        }
    }

    #[test]
    fn a_route_that_fails_only_sometimes_keeps_the_cause() {
        let mut node = Node::with_failing_writes();
        for second in 5..600 {
            node.respond(second, if second % 10 == 0 { 500 } else { 201 }, WRITE);
            assert!(node.cause(second).is_some(), "at second {second}");
        }
    }

    #[test]
    fn the_cause_ends_soon_after_a_success_and_later_on_an_idle_node() {
        let mut recovered = Node::with_failing_writes();
        recovered.respond(5, 201, WRITE);
        assert!(recovered.cause(23).is_some());
        assert_eq!(recovered.cause(24), None);

        let mut idle = Node::with_failing_writes();
        assert!(idle.cause(93).is_some());
        assert_eq!(idle.cause(94), None);
        idle.respond(400, 500, WRITE);
        assert_eq!(idle.cause(400), None);
    }

    #[test]
    fn the_cause_names_the_routes_with_the_most_errors() {
        let mut node = Node::with_failing_writes();
        for number in 0..1000 {
            node.respond(5, 500, &format!("METHOD{number} /resources"));
        }
        assert_eq!(node.errors.routes.len(), MAX_ROUTES);
        let cause = node.cause(5).unwrap();
        assert!(cause.contains("(3 of PUT /deployments/{id}, 1 of METHOD0 "), "{cause}");
        assert_eq!(cause.matches(" of ").count(), NAMED_ROUTES);
    }
}
