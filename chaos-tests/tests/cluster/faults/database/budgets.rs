//! Guards the statements and commits that each unit of work may cost (docs/development/database-costs.md).

use std::cell::Cell;
use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::json;

use super::cost_meter::{Cost, CostMeter};

/// New sessions, empty caches and a slow machine add to the counts, so a unit fails only if all its attempts do.
const MAX_ATTEMPTS: usize = 4;
const IDLE_PERIOD: Duration = Duration::from_secs(10);
/// Commits in a whole measurement that may belong to background jobs, whose rounds do not align with it.
const STRAY_COMMITS: f64 = 3.0;
const SCRIPTS: u32 = 40;
const LOG_LINES: u32 = 300;
const COMPONENTS: u32 = 4;

#[derive(Clone, Copy)]
enum Work {
    Idle,
    UpdateSecrets,
    Create,
    CreateAndInstall,
    /// Installs one existing deployment of this blueprint.
    Install(&'static str),
}

struct Budget {
    unit: &'static str,
    work: Work,
    /// The number of units in one measurement.
    count: u32,
    statements: f64,
    commits: f64,
}

const fn budget(unit: &'static str, work: Work, count: u32, statements: f64, commits: f64) -> Budget {
    Budget {
        unit,
        work,
        count,
        statements,
        commits,
    }
}

/// The idle rate comes first, because it is subtracted from the others.
const BUDGETS: [Budget; 7] = [
    budget("an idle second", Work::Idle, 1, 15.0, 2.0),
    budget("updating a secret", Work::UpdateSecrets, 40, 8.0, 1.0),
    budget("creating a deployment", Work::Create, 30, 13.0, 1.0),
    budget("creating and installing one", Work::CreateAndInstall, 10, 60.0, 7.0),
    budget("a script", Work::Install("serial"), SCRIPTS, 8.0, 2.0),
    budget("a Python log line", Work::Install("logging"), LOG_LINES, 0.2, 0.1),
    budget("a component", Work::Install("parent"), COMPONENTS, 180.0, 20.0),
];

/// Returns a blueprint whose nodes run `script` one after another.
fn chain_of_scripts(count: u32, script: &str) -> String {
    let start = json!({"implementation": script, "executor": "central_deployment_agent"});
    let mut blueprint = "node_templates:\n".to_owned();
    for number in 0..count {
        let interfaces = json!({"cloudify.interfaces.lifecycle": {"start": start}});
        let mut node = json!({"type": "cloudify.nodes.Root", "interfaces": interfaces});
        if number > 0 {
            let previous = format!("n{}", number - 1);
            node["relationships"] = json!([{"type": "cloudify.relationships.depends_on", "target": previous}]);
        }
        blueprint += &format!("  n{number}: {node}\n");
    }
    blueprint
}

async fn upload_blueprints(api: &Api) {
    let shell = [("s.sh", "#!/bin/sh\ntrue\n")];
    api.upload("hello", &chain_of_scripts(1, "s.sh"), &shell).await;
    api.upload("serial", &chain_of_scripts(SCRIPTS, "s.sh"), &shell).await;
    let python = format!("from cloudify import ctx\nfor n in range({LOG_LINES}): ctx.logger.info(n)\n");
    api.upload("logging", &chain_of_scripts(1, "s.py"), &[("s.py", &python)])
        .await;
    let properties = json!({"resource_config": {"blueprint": {"id": "hello", "external_resource": true}}});
    let component = json!({"type": "cloudify.nodes.Component", "properties": properties});
    let mut parent = "node_templates:\n".to_owned();
    for number in 0..COMPONENTS {
        parent += &format!("  c{number}: {component}\n");
    }
    api.upload("parent", &parent, &[]).await;
}

struct Workload {
    api: Api,
    meter: CostMeter,
    deployments: Cell<u32>,
}

impl Workload {
    async fn create(&self, blueprint: &str) -> String {
        self.deployments.set(self.deployments.get() + 1);
        let id = format!("{blueprint}-{}", self.deployments.get());
        self.api
            .send(&format!("PUT /deployments/{id}"), json!({"blueprint_id": blueprint}))
            .await;
        id
    }

    async fn install(&self, deployment: &str) {
        self.api.start(deployment, "install", json!({})).await;
        self.meter.wait_for_executions().await;
    }

    async fn measure_repeated<T>(&self, count: u32, unit: impl AsyncFn() -> T) -> Cost {
        let work = async {
            for _ in 0..count {
                unit().await;
            }
        };
        self.meter.measure(work).await
    }

    async fn measure(&self, budget: &Budget) -> Cost {
        let count = budget.count;
        match budget.work {
            Work::Idle => self.meter.measure(tokio::time::sleep(IDLE_PERIOD)).await,
            Work::UpdateSecrets => {
                let body = json!({"value": "x", "update_if_exists": true});
                let update = async || self.api.send("PUT /secrets/probe", body.clone()).await;
                self.measure_repeated(count, update).await
            }
            Work::Create => self.measure_repeated(count, async || self.create("hello").await).await,
            Work::CreateAndInstall => {
                let deploy = async || self.install(&self.create("hello").await).await;
                self.measure_repeated(count, deploy).await
            }
            Work::Install(blueprint) => {
                let deployment = self.create(blueprint).await;
                self.meter.measure(self.install(&deployment)).await
            }
        }
    }
}

impl Budget {
    /// Returns a report with the statements if the cost exceeds the budget.
    fn check(&self, cost: &Cost) -> Result<(), String> {
        let units = match self.work {
            Work::Idle => cost.seconds,
            _ => f64::from(self.count),
        };
        let statements = cost.statements() / units;
        let commits = cost.commits / units;
        let summary = format!(
            "{}: {statements:.2} statements (budget {}), {commits:.2} commits (budget {})",
            self.unit, self.statements, self.commits
        );
        eprintln!("{summary}");
        if statements <= self.statements && commits <= self.commits + STRAY_COMMITS / units {
            return Ok(());
        }
        Err(format!("{summary}\n{}", cost.describe(units)))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn units_of_work_stay_within_their_budgets() {
    let test = TestCluster::minimal(3).await;
    let workload = Workload {
        api: test.api(1),
        meter: CostMeter::attach(&test).await,
        deployments: Cell::new(0),
    };
    upload_blueprints(&workload.api).await;
    let mut idle: Option<Cost> = None;
    let mut reports = Vec::new();
    for budget in &BUDGETS {
        for attempt in 1..=MAX_ATTEMPTS {
            let cost = workload.measure(budget).await;
            let verdict = match budget.work {
                Work::Idle => budget.check(idle.insert(cost)),
                _ => budget.check(&cost.without(idle.as_ref().unwrap())),
            };
            match verdict {
                Ok(()) => break,
                Err(report) if attempt == MAX_ATTEMPTS => reports.push(report),
                Err(_) => {}
            }
        }
    }
    assert!(reports.is_empty(), "{}", reports.join("\n"));
}
