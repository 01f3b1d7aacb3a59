//! A running agent: its heartbeat, and its connection to one of the brokers.

use std::collections::HashMap;
use std::os::unix::process::CommandExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use conclave_agent_protocol::{Cluster, Heartbeat, Pulse};
use conclave_messaging::{Access, AgentLink, BrokerAddress, Message, topology};
use conclave_net::Authorities;
use conclave_operations::{ApiAccess, Dispatcher, Limits, PythonOptions, Worker, WorkplaceOptions};
use conclave_plugins::{EnvironmentsOptions, PluginEnvironments};
use conclave_runtime::account::Account;
use conclave_runtime::process::Process;
use conclave_runtime::{Backoff, Tasks};
use futures::StreamExt;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, Semaphore, watch};
use uuid::Uuid;

use crate::managers::{Managers, Request};
use crate::monitoring::Monitoring;
use crate::record::{Record, account};
use crate::supplies::HostSupplies;
use crate::task::Running;
use crate::{AgentError, daemon};

/// Operations get 5 s, and some more to say what came of them.
const STOP_DEADLINE: Duration = Duration::from_secs(10);

/// Why an agent's process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Stop,
    /// Once its operations have ended, with the program and the record that are there then.
    Restart,
    /// It takes all of itself off the host.
    Leave,
}

/// What the parts of an agent share.
pub(crate) struct Agent {
    /// As it was at the start.
    pub(crate) record: Record,
    pub(crate) life: String,
    pub(crate) managers: Managers,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) environments: PluginEnvironments,
    pub(crate) supplies: Arc<HostSupplies>,
    pub(crate) monitoring: Monitoring,
    pub(crate) workers: Semaphore,
    pub(crate) running: Mutex<HashMap<Uuid, Running>>,
    pub(crate) exit: watch::Sender<Option<Exit>>,
    pub(crate) tasks: Tasks,
    /// Held while a manager is asked for the next: an answer of the former cluster must not undo a move.
    pub(crate) cluster: tokio::sync::Mutex<Cluster>,
    brokers: watch::Sender<Vec<BrokerAddress>>,
    link: Mutex<Option<Arc<AgentLink>>>,
    beat_now: Notify,
}

pub(crate) fn lock<T>(what: &Mutex<T>) -> MutexGuard<'_, T> {
    what.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Works until it is told to end.
pub(crate) async fn run(record: Record) -> Result<(), AgentError> {
    conclave_telemetry::init("info,lapin=off", conclave_telemetry::Format::Text).map_err(AgentError::invalid)?;
    let folder = std::fs::File::open(&record.agent_dir).map_err(AgentError::file("open", &record.agent_dir))?;
    folder
        .try_lock()
        .map_err(|_| AgentError::Invalid(format!("agent {} is already running", record.settings.name)))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(AgentError::invalid)?;
    let file = record.process_file(daemon::WORKER);
    let own =
        Process::running(nix::unistd::getpid().as_raw()).ok_or_else(|| AgentError::invalid("/proc is not mounted"))?;
    own.remember(&file).map_err(AgentError::file("write", &file))?;
    let agent = Arc::new(Agent::new(record)?);
    let told = async {
        let exit = agent
            .exit
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|exit| *exit);
        if exit == Some(Exit::Restart) {
            let _all = agent
                .workers
                .acquire_many(agent.record.settings.max_workers.into())
                .await;
            agent.workers.close();
        }
        exit
    };
    let exit = tokio::select! {
        _ = terminate.recv() => None,
        exit = told => exit,
        failed = agent.work() => return failed,
    };
    let link = lock(&agent.link).take();
    if let Some(link) = link {
        link.close().await;
    }
    agent.tasks.stop(STOP_DEADLINE).await;
    let (record, program) = (&agent.record, agent.record.program());
    match exit.unwrap_or(Exit::Stop) {
        Exit::Stop => Ok(()),
        Exit::Leave => daemon::remove(record).await,
        Exit::Restart => {
            folder.unlock().map_err(AgentError::file("unlock", &record.agent_dir))?;
            Err(AgentError::file("start", &program)(
                std::process::Command::new(&program).arg("run").arg(&record.file).exec(),
            ))
        }
    }
}

/// In an order of this agent's own, so that agents are spread over the nodes.
fn hosts(record: &Record, cluster: &Cluster) -> Vec<String> {
    let mut hosts = cluster.rest_host.clone();
    hosts.sort_by_cached_key(|host| conclave_net::sha256_hex(format!("{}{host}", record.settings.queue).as_bytes()));
    hosts
}

/// The host's operating system, such as `debian 12`.
fn system() -> String {
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let field = |name| {
        release
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .map(|value: &str| value.trim_matches('"'))
    };
    format!(
        "{} {}",
        field("ID=").unwrap_or("linux"),
        field("VERSION_ID=").unwrap_or_default()
    )
    .trim()
    .to_owned()
}

impl Agent {
    fn new(record: Record) -> Result<Self, AgentError> {
        let (settings, cluster, tasks) = (&record.settings, &record.cluster, Tasks::new("agent"));
        let api = ApiAccess::new(
            hosts(&record, cluster),
            cluster.rest_port,
            Authorities::new(&cluster.authorities)?,
        );
        let managers = Managers::new(api.clone())?;
        let user = account(None)?;
        let account = Account::for_children(&user.name).map_err(AgentError::invalid)?;
        let root = record.agent_dir.join("environments");
        let options = EnvironmentsOptions {
            root: root.clone(),
            account: account.clone(),
            python: settings.python.clone(),
            interpreters: settings.system_python.iter().cloned().collect(),
            me: settings.name.clone(),
        };
        let supplies = Arc::new(HostSupplies::new(managers.clone(), settings));
        let environments =
            PluginEnvironments::start(options, supplies.clone(), &tasks).map_err(AgentError::file("prepare", &root))?;
        let mut environment = settings.extra_env.clone();
        for (name, value) in [
            ("HOME", user.dir.to_string_lossy()),
            ("CFY_PLUGINS_ROOT", environments.root().to_string_lossy()),
            ("AGENT_NAME", settings.name.as_str().into()),
            ("AGENT_LOG_LEVEL", settings.log_level.as_str().into()),
        ] {
            environment.entry(name.into()).or_insert_with(|| value.into_owned());
        }
        let workplace = WorkplaceOptions {
            work_dir: record.work(),
            program: record.program(),
            account,
            environment,
            closed: None,
            limits: Limits::NONE,
            fixed_paths: false,
        };
        let python = PythonOptions {
            environments: Arc::new(environments.clone()),
            api,
            worker: Worker::Agent,
            files: record.agent_dir.join("python"),
            tasks: tasks.clone(),
        };
        Ok(Self {
            life: Uuid::new_v4().to_string(),
            managers,
            dispatcher: Dispatcher::new(workplace, python).map_err(AgentError::invalid)?,
            environments,
            supplies,
            monitoring: Monitoring::load(record.agent_dir.join("monitoring.json"))?,
            workers: Semaphore::new(settings.max_workers.into()),
            running: Mutex::default(),
            exit: watch::Sender::default(),
            tasks,
            cluster: tokio::sync::Mutex::new(cluster.clone()),
            brokers: watch::Sender::default(),
            link: Mutex::default(),
            beat_now: Notify::new(),
            record,
        })
    }

    async fn work(self: &Arc<Self>) -> Result<(), AgentError> {
        // The first heartbeat declares all else lost.
        self.deliver_left_replies().await?;
        tokio::join!(
            self.keep_beating(),
            self.keep_connected(),
            self.monitoring.measure(self)
        );
        Ok(())
    }

    async fn keep_beating(&self) {
        let period = Duration::from_secs(self.record.settings.heartbeat.into());
        let mut backoff = Backoff::new(Duration::from_millis(200), period);
        let mut is_heard = true;
        loop {
            let beaten = self.beat(&self.managers).await;
            if let (Err(error), true) = (&beaten, is_heard) {
                tracing::warn!(%error, "the managers are not acknowledging heartbeats");
            }
            is_heard = beaten.is_ok();
            if is_heard {
                backoff.reset();
            }
            let pause = if is_heard { period } else { backoff.next_delay() };
            let _either = tokio::time::timeout(pause, self.beat_now.notified()).await;
        }
    }

    /// Tells these managers that it is there, and follows their cluster from then on.
    pub(crate) async fn beat(&self, managers: &Managers) -> Result<(), AgentError> {
        let mut cluster = self.cluster.lock().await;
        let heartbeat = Heartbeat {
            queue: self.record.settings.queue.clone(),
            password: self.record.settings.broker_pass.clone(),
            life: self.life.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            system: system(),
        };
        let before = lock(&self.running).clone();
        let answer = managers
            .ask(&Request::post("/agent/heartbeat", &heartbeat)?, Duration::ZERO)
            .await?;
        let pulse: Pulse = serde_json::from_slice(&answer)?;
        before
            .iter()
            .filter(|(id, _)| !pulse.wanted.contains(id))
            .for_each(|(_, task)| task.cancel.fire());
        let hosts = hosts(&self.record, &pulse.cluster);
        if *cluster != pulse.cluster {
            let authorities = Authorities::new(&pulse.cluster.authorities)?;
            Record {
                cluster: pulse.cluster.clone(),
                ..self.record.clone()
            }
            .save()?;
            self.managers.access.authorities.replace(&authorities);
            self.managers.access.replace_hosts(hosts.clone());
            *cluster = pulse.cluster;
            tracing::info!(?hosts, "the cluster's nodes or certificates have changed");
        }
        let broker = |host: String| BrokerAddress {
            name: host.clone(),
            host,
            port: cluster.broker_port,
        };
        self.brokers.send_replace(hosts.into_iter().map(broker).collect());
        Ok(())
    }

    async fn keep_connected(self: &Arc<Self>) {
        let settings = &self.record.settings;
        let password = settings.broker_pass.clone();
        let access = Access {
            username: settings.queue.clone(),
            passwords: Arc::new(move || vec![password.clone()]),
            authorities: self.managers.access.authorities.clone(),
        };
        let mut backoff = Backoff::new(
            Duration::from_millis(100),
            Duration::from_secs(settings.heartbeat.min(30).into()),
        );
        let (mut brokers, mut failures) = (self.brokers.subscribe(), 0_u64);
        while let Ok(all) = brokers.wait_for(|all| !all.is_empty()).await.map(|all| all.clone()) {
            for broker in all {
                match AgentLink::open(&broker, &access, settings.max_workers).await {
                    Ok((link, deliveries)) => {
                        tracing::info!(broker = broker.host, "connected");
                        backoff.reset();
                        failures = 0;
                        let link = Arc::new(link);
                        *lock(&self.link) = Some(Arc::clone(&link));
                        let removed = async {
                            drop(brokers.wait_for(|all| !all.contains(&broker)).await);
                            // Who has told it to move gets his reply first.
                            tokio::time::sleep(Duration::from_secs(1)).await;
                        };
                        deliveries
                            .take_until(removed)
                            .for_each(async |delivery| self.receive(delivery))
                            .await;
                        *lock(&self.link) = None;
                        link.close().await;
                        self.beat_now.notify_one();
                    }
                    Err(error) => {
                        failures += 1;
                        if failures.is_power_of_two() {
                            tracing::warn!(broker = broker.host, %error, failures, "not connected");
                        }
                    }
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// The prefetch bounds these tasks: a message is acknowledged when it has had its turn.
    fn receive(self: &Arc<Self>, delivery: conclave_messaging::Delivery) {
        let agent = Arc::clone(self);
        self.tasks.spawn("message", async move {
            let handled = match delivery.routing_key.as_str() {
                topology::SERVICE => agent.serve(&delivery).await,
                _ => Box::pin(agent.operate(&delivery)).await,
            };
            if let Err(error) = handled {
                tracing::warn!(%error, "failed to handle a message");
            }
            delivery.ack().await;
        });
    }

    /// Publishes what need not arrive.
    pub(crate) async fn publish(&self, message: &Message) {
        let link = lock(&self.link).clone();
        if let Some(link) = link
            && let Err(error) = link.publish(message).await
        {
            tracing::info!(%error, exchange = message.exchange, "failed to publish a message");
        }
    }
}
