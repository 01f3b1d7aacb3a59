//! Collects host metrics. It implements the operations of the Diamond plugin without running Diamond
//! (docs/applications/metrics.md#collecting-host-metrics).

mod buffer;
mod collectors;
mod processes;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use conclave_messaging::{Message, topology};
use conclave_operations::{OperationCall, OperationError, OperationServices, Subject};
use conclave_runtime::clock;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::AgentError;
use crate::daemon_config::write_file;
use crate::worker::Agent;
use buffer::{Batch, PointBuffer};
use collectors::{COLLECTORS, Rates, Reading};

const DEFAULT_INTERVAL_SECONDS: f64 = 10.0;
/// TTL of metric messages in the queue of a node that is down.
const MESSAGE_TTL: Duration = Duration::from_secs(3600);
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The monitoring configuration that operations have set. It is stored on disk.
#[derive(Clone, Default, Serialize, Deserialize)]
struct MonitoringPlan {
    is_started: bool,
    /// The default collection interval, in seconds.
    interval: Option<f64>,
    /// The enabled collectors, keyed by node instance ID and collector name.
    collected: BTreeMap<String, EnabledCollector>,
}

#[derive(Clone, Serialize, Deserialize)]
struct EnabledCollector {
    collector: String,
    config: Value,
    host: Option<String>,
    node: String,
    instance: String,
}

pub(crate) struct Monitoring {
    file: PathBuf,
    plan: watch::Sender<MonitoringPlan>,
    pub(crate) buffer: PointBuffer,
}

fn parse_interval(value: &Value) -> Option<f64> {
    let parsed = value.as_f64().or_else(|| value.as_str()?.parse().ok());
    parsed
        .filter(|interval| interval.is_finite())
        .map(|interval| interval.clamp(0.1, 86_400.0))
}

impl Monitoring {
    pub(crate) fn load(file: PathBuf) -> Result<Self, AgentError> {
        let plan = match std::fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => MonitoringPlan::default(),
            text => serde_json::from_slice(&text.map_err(AgentError::file("read", &file))?)?,
        };
        Ok(Self {
            file,
            plan: watch::Sender::new(plan),
            buffer: PointBuffer::default(),
        })
    }

    /// Runs the equivalent of a function in `diamond_agent.tasks`.
    pub(crate) async fn run_operation(
        &self,
        function: &str,
        call: &OperationCall,
        services: &dyn OperationServices,
    ) -> Result<(), OperationError> {
        let Subject::NodeInstance(end) = &call.subject else {
            return Err(OperationError::non_recoverable(
                "monitoring is supported for node instances, not for relationships",
            ));
        };
        let input = |name: &str| call.inputs.get(name).cloned().unwrap_or_default();
        let diamond = input("diamond_config");
        let mut requested = BTreeMap::new();
        if diamond["handlers"]
            .as_object()
            .is_some_and(|handlers| !handlers.is_empty())
        {
            return Err(OperationError::non_recoverable(
                "diamond_config.handlers is not supported: metrics are sent only to the managers, where you can \
                 query them",
            ));
        }
        for (name, entry) in input("collectors_config").as_object().into_iter().flatten() {
            if !COLLECTORS.iter().any(|(known, ..)| known == name) {
                let known = COLLECTORS.map(|(name, ..)| name).join(", ");
                services
                    .log(
                        "warning",
                        &format!("collector {name} is not supported; this agent supports {known}"),
                    )
                    .await;
                continue;
            }
            processes::validate_config(&entry["config"])
                .map_err(|reason| OperationError::non_recoverable(format!("{name}: {reason}")))?;
            let collected = EnabledCollector {
                collector: name.clone(),
                config: entry["config"].clone(),
                host: end.instance.host_id.clone(),
                node: end.node.id.clone(),
                instance: end.instance.id.clone(),
            };
            requested.insert(format!("{} {name}", end.instance.id), collected);
        }
        let mut result = Ok(());
        self.plan.send_modify(|plan| {
            match function {
                "install" => plan.interval = parse_interval(&diamond["interval"]),
                "start" => plan.is_started = true,
                "stop" => plan.is_started = false,
                "uninstall" => *plan = MonitoringPlan::default(),
                "add_collectors" => plan.collected.extend(requested),
                "del_collectors" => plan.collected.retain(|key, _| !requested.contains_key(key)),
                _ => {
                    return result = Err(OperationError::non_recoverable(format!(
                        "diamond_agent.tasks has no function {function}"
                    )));
                }
            }
            result = write_file(&self.file, json!(plan).to_string().as_bytes(), 0o600)
                .map_err(|error| OperationError::recoverable(error.to_string()));
        });
        result
    }

    /// Publishes the buffered metrics in their order. It never returns.
    pub(crate) async fn publish_loop(&self, agent: &Agent) {
        loop {
            let batch = self.buffer.pop().await;
            while !batch.is_expired()
                && let Err(error) = publish(agent, &batch).await
            {
                tracing::debug!(%error, "failed to publish metrics; retrying");
                tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
            }
        }
    }

    /// Runs each collector at its interval and buffers the metrics. It never returns.
    pub(crate) async fn collect_loop(&self, agent: &Agent) {
        let mut plans = self.plan.subscribe();
        let deployment = &agent.config.settings.deployment_id;
        let mut states: HashMap<String, (Instant, Rates)> = HashMap::new();
        loop {
            let plan = plans.borrow_and_update().clone();
            states.retain(|key, _| plan.is_started && plan.collected.contains_key(key));
            let now = Instant::now();
            let mut points = Vec::new();
            for (key, collected) in plan.collected.iter().filter(|_| plan.is_started) {
                let (due, rates) = states.entry(key.clone()).or_insert_with(|| (now, Rates::default()));
                if *due <= now {
                    *due = now
                        + Duration::from_secs_f64(
                            parse_interval(&collected.config["interval"])
                                .or(plan.interval)
                                .unwrap_or(DEFAULT_INTERVAL_SECONDS),
                        );
                    points.extend(collected.collect_points(deployment, rates).await);
                }
            }
            if !points.is_empty() {
                self.buffer.push(points);
            }
            let next = states.values().map(|(due, _)| *due).min().unwrap_or(now + MESSAGE_TTL);
            let _changed_or_elapsed = tokio::time::timeout_at(next, plans.changed()).await;
        }
    }
}

async fn publish(agent: &Agent, batch: &Batch) -> Result<(), AgentError> {
    let link = agent.link.borrow().clone();
    let link = link.ok_or_else(|| AgentError::invalid("the agent is not connected to a broker"))?;
    let settings = &agent.config.settings;
    let message = Message {
        exchange: topology::MONITORING.into(),
        routing_key: settings.deployment_id.clone(),
        sender: Some(settings.queue.clone()),
        ttl: Some(MESSAGE_TTL),
        body: batch.body()?,
        ..Message::default()
    };
    link.publish(&message).await.map_err(AgentError::invalid)
}

impl EnabledCollector {
    async fn collect_points(&self, deployment: &str, rates: &mut Rates) -> Vec<Value> {
        let Some((_, name, collect)) = COLLECTORS.into_iter().find(|(name, ..)| *name == self.collector) else {
            return Vec::new();
        };
        let config = self.config.clone();
        let read = tokio::task::spawn_blocking(move || collect(&config))
            .await
            .unwrap_or_else(|failed| Err(failed.into()));
        let readings: Vec<Reading> = read.unwrap_or_else(|error| {
            tracing::debug!(%error, self.collector, "failed to collect metrics");
            Vec::new()
        });
        let name = self.config["path"].as_str().unwrap_or(name);
        let time = clock::now().as_duration().as_secs_f64();
        let Self {
            node, instance, host, ..
        } = self;
        let point = |(path, metric): (String, f64)| {
            json!({
                "deployment_id": deployment, "node_name": node, "node_id": instance, "host": host, "name": name,
                "path": path.replace('.', "_"), "service": format!("{deployment}.{node}.{instance}.{name}.{path}"),
                "metric": metric, "unit": "", "type": "GAUGE", "time": time,
            })
        };
        rates
            .values(readings, std::time::Instant::now())
            .into_iter()
            .map(point)
            .collect()
    }
}
