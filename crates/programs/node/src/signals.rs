//! Translates the manager's signals into requests.

use anyhow::Result;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// What the process is asked to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    /// SIGTERM: make another node active, then stop.
    HandOverAndStop,
    /// SIGINT or SIGQUIT: stop without a handover, as when all nodes stop.
    Stop,
    /// SIGHUP: check the configuration file, hand over, and restart with it.
    Reload,
    /// SIGUSR1 or SIGUSR2: write the cluster's status to the log.
    LogStatus,
}

pub(crate) struct Signals(Vec<(Signal, Request)>);

impl Signals {
    pub(crate) fn listen() -> Result<Self> {
        let meanings = [
            (SignalKind::terminate(), Request::HandOverAndStop),
            (SignalKind::interrupt(), Request::Stop),
            (SignalKind::quit(), Request::Stop),
            (SignalKind::hangup(), Request::Reload),
            (SignalKind::user_defined1(), Request::LogStatus),
            (SignalKind::user_defined2(), Request::LogStatus),
        ];
        let listeners = meanings.into_iter().map(|(kind, request)| Ok((signal(kind)?, request)));
        Ok(Self(listeners.collect::<Result<_>>()?))
    }

    /// Waits for the next signal. A signal that arrived since the previous call also counts.
    pub(crate) async fn next(&mut self) -> Request {
        std::future::poll_fn(|context| {
            let mut listeners = self.0.iter_mut();
            let received =
                listeners.find_map(|(signal, request)| signal.poll_recv(context).is_ready().then_some(*request));
            received.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        })
        .await
    }
}
