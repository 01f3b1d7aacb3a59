//! Measures the host: the operations of the Diamond plugin, without Diamond (docs/metrics.md#collecting-host-metrics).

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
use crate::record::put;
use crate::worker::Agent;
use collectors::{COLLECTORS, Rates, Reading};

const INTERVAL: f64 = 10.0;
/// How long points wait for a node that is away.
const LIFETIME: Duration = Duration::from_secs(3600);

/// What operations have asked for. It is kept on disk.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Plan {
    is_started: bool,
    /// Seconds.
    interval: Option<f64>,
    /// By instance and collector.
    collected: BTreeMap<String, Collected>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Collected {
    collector: String,
    config: Value,
    host: Option<String>,
    node: String,
    instance: String,
}

pub(crate) struct Monitoring {
    file: PathBuf,
    plan: watch::Sender<Plan>,
}

fn seconds(value: &Value) -> Option<f64> {
    let given = value.as_f64().or_else(|| value.as_str()?.parse().ok());
    given
        .filter(|seconds| seconds.is_finite())
        .map(|seconds| seconds.clamp(0.1, 86_400.0))
}

impl Monitoring {
    pub(crate) fn load(file: PathBuf) -> Result<Self, AgentError> {
        let plan = match std::fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Plan::default(),
            text => serde_json::from_slice(&text.map_err(AgentError::file("read", &file))?)?,
        };
        Ok(Self {
            file,
            plan: watch::Sender::new(plan),
        })
    }

    /// Does what a function of `diamond_agent.tasks` means.
    pub(crate) async fn operate(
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
        let (diamond, mut named) = (input("diamond_config"), BTreeMap::new());
        if diamond["handlers"]
            .as_object()
            .is_some_and(|handlers| !handlers.is_empty())
        {
            return Err(OperationError::non_recoverable(
                "diamond_config.handlers is not supported: metrics are sent only to the managers, where you can \
                 query them",
            ));
        }
        for (name, given) in input("collectors_config").as_object().into_iter().flatten() {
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
            processes::check(&given["config"])
                .map_err(|why| OperationError::non_recoverable(format!("{name}: {why}")))?;
            let collected = Collected {
                collector: name.clone(),
                config: given["config"].clone(),
                host: end.instance.host_id.clone(),
                node: end.node.id.clone(),
                instance: end.instance.id.clone(),
            };
            named.insert(format!("{} {name}", end.instance.id), collected);
        }
        let mut done = Ok(());
        self.plan.send_modify(|plan| {
            match function {
                "install" => plan.interval = seconds(&diamond["interval"]),
                "start" => plan.is_started = true,
                "stop" => plan.is_started = false,
                "uninstall" => *plan = Plan::default(),
                "add_collectors" => plan.collected.extend(named),
                "del_collectors" => plan.collected.retain(|key, _| !named.contains_key(key)),
                _ => {
                    return done = Err(OperationError::non_recoverable(format!(
                        "diamond_agent.tasks has no function {function}"
                    )));
                }
            }
            done = put(&self.file, json!(plan).to_string().as_bytes(), 0o600)
                .map_err(|error| OperationError::recoverable(error.to_string()));
        });
        done
    }

    /// Publishes what is due, for ever.
    pub(crate) async fn measure(&self, agent: &Agent) {
        let (mut plans, deployment) = (self.plan.subscribe(), &agent.record.settings.deployment_id);
        let mut states: HashMap<String, (Instant, Rates)> = HashMap::new();
        loop {
            let plan = plans.borrow_and_update().clone();
            states.retain(|key, _| plan.is_started && plan.collected.contains_key(key));
            let (now, mut points) = (Instant::now(), Vec::new());
            for (key, collected) in plan.collected.iter().filter(|_| plan.is_started) {
                let (due, rates) = states.entry(key.clone()).or_insert_with(|| (now, Rates::default()));
                if *due <= now {
                    *due = now
                        + Duration::from_secs_f64(
                            seconds(&collected.config["interval"])
                                .or(plan.interval)
                                .unwrap_or(INTERVAL),
                        );
                    points.extend(collected.points(deployment, rates).await);
                }
            }
            if !points.is_empty() {
                let message = Message {
                    exchange: topology::MONITORING.into(),
                    routing_key: deployment.clone(),
                    lifetime: Some(LIFETIME),
                    body: Value::from(points).to_string().into(),
                    ..Message::default()
                };
                agent.publish(&message).await;
            }
            let next = states.values().map(|(due, _)| *due).min().unwrap_or(now + LIFETIME);
            let _either = tokio::time::timeout_at(next, plans.changed()).await;
        }
    }
}

impl Collected {
    async fn points(&self, deployment: &str, rates: &mut Rates) -> Vec<Value> {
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
        let (name, time) = (
            self.config["path"].as_str().unwrap_or(name),
            clock::now().as_duration().as_secs_f64(),
        );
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
