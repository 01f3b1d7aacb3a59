//! Restarts the tasks of one component when its settings change, while the manager keeps running.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use conclave_config::NodeConfig;
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_runtime::{Live, StopReport, Tasks};
use tokio::sync::watch;

use crate::LiveSettings;

const STOP_TIMEOUT: Duration = Duration::from_secs(25);

type StartFn<T> = Box<dyn Fn(&NodeConfig, &Tasks) -> Result<T> + Send>;

impl LiveSettings {
    /// Starts a component, and replaces it whenever the result of `section` changes. Returns its current handle.
    pub fn restart_on_change<S, T>(
        &self,
        name: &'static str,
        parent: &Tasks,
        section: fn(&NodeConfig) -> S,
        start: impl Fn(&NodeConfig, &Tasks) -> Result<T> + Send + 'static,
    ) -> Result<Live<T>>
    where
        S: PartialEq + Send + 'static,
        T: Clone + Send + Sync + 'static,
    {
        let changes = self.subscribe();
        let config = changes.borrow().clone();
        let tasks = parent.child(name);
        let (handle, current) = watch::channel(start(&config, &tasks)?);
        self.processed.lock().insert(name, Arc::clone(&config));
        let restarter = Restarter {
            name,
            settings: self.clone(),
            changes,
            section,
            running: Some(section(&config)),
            start: Box::new(start),
            handle,
            parent: parent.clone(),
            tasks,
        };
        parent.spawn_job(Job::new(name), restarter);
        Ok(Live::new(move || current.borrow().clone()))
    }
}

struct Restarter<S, T> {
    name: &'static str,
    settings: LiveSettings,
    changes: watch::Receiver<Arc<NodeConfig>>,
    section: fn(&NodeConfig) -> S,
    /// The settings of the running component, or `None` after a failed restart.
    running: Option<S>,
    start: StartFn<T>,
    handle: watch::Sender<T>,
    parent: Tasks,
    tasks: Tasks,
}

impl<S: PartialEq + Send + 'static, T: Send + Sync + 'static> Work for Restarter<S, T> {
    async fn round(&mut self) -> RoundResult {
        let config = self.changes.borrow_and_update().clone();
        let wanted = Some((self.section)(&config));
        if wanted != self.running {
            self.running = None;
            if let StopReport::StillRunning(names) = self.tasks.stop(STOP_TIMEOUT).await {
                return Err(format!("timed out waiting for these tasks to stop: {}", names.join(", ")).into());
            }
            self.tasks = self.parent.child(self.name);
            self.handle.send_replace((self.start)(&config, &self.tasks)?);
            self.parent.unregister_stopped();
            self.running = wanted;
        }
        self.settings.processed.lock().insert(self.name, config);
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        job::changed(&mut self.changes).await;
    }

    /// The parent waits only for its own tasks at shutdown.
    async fn stop(&mut self) {
        self.tasks.stop(STOP_TIMEOUT).await;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use conclave_net::ClusterKey;

    use super::*;

    fn config(more: &str) -> NodeConfig {
        let text = format!("node: {{name: node1, address: 192.0.2.1}}\ndata_dir: /data\n{more}");
        conclave_config::from_text(&text, Path::new("node.yaml")).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn component_restarts_only_for_its_own_settings() {
        let tasks = Tasks::new("test");
        let settings = LiveSettings::new(&config(""), &ClusterKey::generate().unwrap());
        let start = |_: &NodeConfig, tasks: &Tasks| {
            tasks.spawn_job(Job::new("component"), job::from_fn((), |()| async { anyhow::Ok(()) }));
            Ok(tasks.shutdown())
        };
        let component = settings
            .restart_on_change("restart", &tasks, |config| config.consul.clone(), start)
            .unwrap();
        let first = component.get();
        let apply = async |more: &str| {
            settings.publish(config(more), 1);
            assert!(settings.details().is_applying);
            tokio::time::sleep(STOP_TIMEOUT).await;
            assert!(!settings.details().is_applying);
        };

        apply("timeout_scale: 2").await;
        assert!(!first.is_requested());
        assert_eq!(settings.details().pending_restart, ["timeout_scale"]);

        apply("consul: {session_ttl_min: 1}").await;
        assert!(first.is_requested() && !component.get().is_requested());
        let names: Vec<_> = tasks.progress().iter().map(|task| task.name).collect();
        assert_eq!(names, ["restart", "component"]);
    }
}
