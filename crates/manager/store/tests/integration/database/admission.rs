//! Tests that every way of starting an execution meets every obstacle.

use conclave_store::{DependencyWrite, GroupExecution, NewExecutionGroup};

use super::outdated_updates::{empty_update_start, new_update};
use super::*;

/// The ways in which a stored execution begins. A request, a schedule, a policy and a component insert a new one.
#[derive(Debug, Clone, Copy)]
enum LateStart {
    Queue,
    ScheduledTime,
    Group,
    Resume,
}

struct Fixture {
    server: TestDatabase,
    store: Store,
}

fn execution(deployment: &str, workflow: &str) -> NewExecution {
    NewExecution {
        deployment: proofs::object(TENANT, deployment),
        workflow: workflow.into(),
        ignore_dependents: workflow == "install",
        ..new_execution(ExecutionId(Uuid::now_v7()))
    }
}

fn queued(deployment: &str, workflow: &str) -> NewExecution {
    NewExecution {
        queue: true,
        ..execution(deployment, workflow)
    }
}

impl Fixture {
    async fn new() -> Self {
        let server = TestDatabase::create().await;
        let store = store(&server).await;
        create_deployment(&store).await;
        for id in ["web", "portal"] {
            let deployment = new_deployment(TENANT, id, "bp");
            store.deployment_create(&deployment).await.unwrap();
        }
        Self { server, store }
    }

    async fn sql(&self, sql: &str) {
        self.server.connect().await.batch_execute(sql).await.unwrap();
    }

    async fn create(&self, new: NewExecution) -> ExecutionId {
        self.store.execution_create(&new).await.unwrap();
        new.id
    }

    async fn end(&self, id: ExecutionId, status: &str) {
        self.sql(&format!(
            "UPDATE executions SET status = '{status}', ended_at = now() WHERE id = '{id}'"
        ))
        .await;
    }

    /// Promotes the waiting executions, and returns the status and the error of one.
    async fn outcome(&self, id: ExecutionId) -> String {
        self.store.executions_promote().await.unwrap();
        let sql = "SELECT concat_ws(': ', status, error) FROM executions WHERE id = $1";
        let client = self.server.connect().await;
        client.query_one(sql, &[&id.0]).await.unwrap().get(0)
    }

    /// Stores a dependency as an update does, which does not look for cycles.
    async fn read_capability(&self, source: &str, target: &str, operation: &str) {
        self.sql(&format!(
            "INSERT INTO inter_deployment_dependencies (tenant_name, created_by, source_row_id, target_id,
                dependency_creator)
            SELECT tenant_name, 0, row_id, '{target}', 'nodes.a.operations.{operation}.get_capability'
            FROM deployments WHERE id = '{source}'"
        ))
        .await;
    }

    async fn connect(&self, consumer: &str) {
        self.add_dependency(consumer, "sharedresource.database", "dep").await;
    }

    async fn add_component(&self, parent: &str, child: &str) {
        self.add_dependency(parent, "component.part", child).await;
    }

    async fn add_dependency(&self, source: &str, creator: &str, target: &str) {
        let dependency = NewDependency {
            creator: creator.into(),
            target: Some(target.into()),
            ..NewDependency::default()
        };
        let (tenant, source) = (proofs::tenant(TENANT), proofs::object(TENANT, source));
        self.store
            .dependencies_create(&tenant, Some(&source), &[dependency], DependencyWrite::Add)
            .await
            .unwrap();
    }

    async fn start_group(&self, members: Vec<NewExecution>) {
        let group = NewExecutionGroup {
            id: Uuid::now_v7(),
            tenant: proofs::tenant(TENANT),
            workflow: members[0].workflow.clone(),
            deployment_group: None,
            concurrency: 1,
            max_failures: None,
        };
        let member = |execution| GroupExecution {
            execution: NewExecution {
                group: Some(group.id),
                ..execution
            },
            rejection: None,
        };
        let members = members.into_iter().map(member).collect();
        self.store.execution_group_create(&group, members).await.unwrap();
    }

    /// Makes an execution of `dep` wait for another one. Returns the waiting one and the active one.
    async fn make_wait(&self, start: LateStart, workflow: &str) -> (ExecutionId, ExecutionId) {
        let mut new = queued("dep", workflow);
        let id = new.id;
        if let LateStart::Resume = start {
            self.end(self.create(new.clone()).await, "failed").await;
        }
        let active = self.create(execution("dep", "install")).await;
        match start {
            LateStart::Queue => self.store.execution_create(&new).await.unwrap(),
            LateStart::ScheduledTime => {
                new.scheduled_for = Some(jiff::Timestamp::UNIX_EPOCH);
                self.store.execution_create(&new).await.unwrap();
            }
            LateStart::Group => self.start_group(vec![new]).await,
            LateStart::Resume => {
                let target = proofs::object_with_id(TENANT, id);
                assert!(self.store.execution_resume(&target, id, "h", false).await.unwrap());
            }
        }
        let waiting = self.outcome(id).await;
        assert!(["queued", "scheduled"].contains(&&*waiting), "{start:?}: {waiting}");
        (id, active)
    }

    async fn add_obstacle(&self, obstacle: &str, active: ExecutionId) {
        match obstacle {
            "depend on it" => self.connect("web").await,
            "was interrupted" => {
                let update = new_update(&empty_update_start());
                self.store.update_create(&update, None).await.unwrap();
                self.sql(&format!(
                    "UPDATE deployment_updates SET execution_id = '{active}', state = 'executing_workflow',
                        before = '{{}}'"
                ))
                .await;
            }
            "is unfinished" => {
                self.sql(&format!(
                    "INSERT INTO deployment_modifications (id, deployment_row_id, modified_nodes, node_instances)
                    SELECT '{active}', row_id, '{{\"a\": {{}}}}', '{{}}' FROM deployments WHERE id = 'dep'"
                ))
                .await;
            }
            _ => {}
        }
    }

    async fn clear(&self) {
        self.sql(
            "DELETE FROM deployment_updates; DELETE FROM deployment_modifications; DELETE FROM executions;
            DELETE FROM inter_deployment_dependencies",
        )
        .await;
    }
}

#[tokio::test]
async fn every_start_is_refused_for_an_obstacle_that_has_appeared_since_the_request() {
    use LateStart::{Group, Queue, Resume, ScheduledTime};
    let fixture = Fixture::new().await;
    for start in [Queue, ScheduledTime, Group, Resume] {
        for obstacle in ["none", "depend on it", "was interrupted", "is unfinished"] {
            let (waiting, active) = fixture.make_wait(start, "update").await;
            fixture.add_obstacle(obstacle, active).await;
            fixture.end(active, "cancelled").await;
            let outcome = fixture.outcome(waiting).await;
            if obstacle == "none" {
                assert_eq!(outcome, "pending", "{start:?}");
            } else {
                let is_refused = outcome.starts_with("failed") && outcome.contains(obstacle);
                assert!(is_refused, "{start:?}, {obstacle}: {outcome}");
                let request = fixture.store.execution_create(&execution("dep", "update")).await;
                assert!(request.unwrap_err().to_string().contains(obstacle), "{obstacle}");
            }
            fixture.clear().await;
        }
    }
}

#[tokio::test]
async fn each_obstacle_allows_the_workflows_that_it_does_not_concern() {
    let fixture = Fixture::new().await;
    for (obstacle, workflow) in [
        ("depend on it", "install"),
        ("was interrupted", "uninstall"),
        ("is unfinished", "install"),
    ] {
        let (waiting, active) = fixture.make_wait(LateStart::Queue, workflow).await;
        fixture.add_obstacle(obstacle, active).await;
        fixture.end(active, "cancelled").await;
        assert_eq!(fixture.outcome(waiting).await, "pending", "{obstacle}");
        fixture.clear().await;
    }
}

#[tokio::test]
async fn a_consumers_own_execution_releases_the_deployment_only_for_its_own_requests() {
    let fixture = Fixture::new().await;
    fixture.connect("web").await;
    let heal = fixture.create(execution("web", "heal")).await;
    let foreign = fixture.store.execution_create(&execution("dep", "uninstall")).await;
    assert!(matches!(foreign, Err(StoreError::InUse(_))), "{foreign:?}");
    let waiting = fixture.create(queued("dep", "uninstall")).await;

    let requested_by = |requester, deployment: &str, workflow| NewExecution {
        deployment: proofs::object_for_execution(TENANT, deployment.into(), requester),
        ..queued(deployment, workflow)
    };
    let direct = fixture.create(requested_by(heal, "portal", "install")).await;
    let indirect = fixture.create(requested_by(direct, "dep", "stop")).await;
    assert_eq!(fixture.outcome(indirect).await, "pending");
    fixture.end(indirect, "terminated").await;
    assert_eq!(fixture.outcome(waiting).await, "queued");

    fixture.end(heal, "terminated").await;
    assert!(fixture.outcome(waiting).await.contains("`web` uses a shared resource"));
}

#[tokio::test]
async fn a_group_runs_a_consumer_first_and_its_provider_only_after_a_success() {
    let fixture = Fixture::new().await;
    fixture.connect("web").await;
    for (end, expected) in [("failed", "failed"), ("terminated", "pending")] {
        let members = vec![queued("dep", "uninstall"), queued("web", "uninstall")];
        let (provider, consumer) = (members[0].id, members[1].id);
        fixture.start_group(members).await;
        assert_eq!(fixture.outcome(consumer).await, "pending");
        assert_eq!(fixture.outcome(provider).await, "queued");
        let waits = fixture.store.execution_waits_for(provider).await.unwrap();
        assert!(waits[0].what.contains("depend on this one"), "{waits:?}");
        fixture.end(consumer, end).await;
        assert!(fixture.outcome(provider).await.starts_with(expected), "{end}");
    }
}

#[tokio::test]
async fn deployments_that_depend_on_each_other_are_refused_instead_of_waiting() {
    let fixture = Fixture::new().await;
    fixture.connect("web").await;
    fixture.sql("UPDATE node_instances SET state = 'started'").await;
    for operation in ["create", "start"] {
        fixture.read_capability("dep", "web", operation).await;
    }
    let members = vec![queued("dep", "uninstall"), queued("web", "uninstall")];
    let ids = [members[0].id, members[1].id];
    fixture.start_group(members).await;
    for id in ids {
        let outcome = fixture.outcome(id).await;
        assert!(outcome.contains("[1] ") && !outcome.contains("[2] "), "{outcome}");
    }
}

#[tokio::test]
async fn only_consumers_outside_its_descendants_block_a_recursive_uninstall() {
    let fixture = Fixture::new().await;
    let set_parent = async |child: &str, parent: &str| {
        let labels = json!([{"key": "csys-obj-parent", "value": parent}]);
        let sql = format!("UPDATE deployments SET labels = '{labels}' WHERE id = '{child}'");
        fixture.sql(&sql).await;
    };
    let recursive = NewExecution {
        parameters: json!({"recursive": true}),
        ..execution("dep", "uninstall")
    };
    set_parent("portal", "dep").await;
    fixture.connect("web").await;
    let refused = fixture.store.execution_create(&recursive).await;
    assert!(matches!(refused, Err(StoreError::InUse(_))), "{refused:?}");

    set_parent("web", "portal").await;
    assert_eq!(fixture.outcome(fixture.create(recursive).await).await, "pending");
}

#[tokio::test]
async fn a_resume_does_not_keep_the_force_of_its_request() {
    let fixture = Fixture::new().await;
    let forced = NewExecution {
        force: true,
        ..execution("dep", "install")
    };
    let id = fixture.create(forced).await;
    fixture.end(id, "failed").await;
    fixture.create(execution("dep", "install")).await;
    let target = proofs::object_with_id(TENANT, id);
    fixture.store.execution_resume(&target, id, "h", false).await.unwrap();
    assert_eq!(fixture.outcome(id).await, "queued");
}

#[tokio::test]
async fn a_parent_may_stop_but_not_uninstall_a_component_that_a_sibling_uses() {
    let fixture = Fixture::new().await;
    fixture.connect("web").await;
    fixture.add_component("portal", "web").await;
    let parent = fixture.create(execution("portal", "stop")).await;
    let request = |workflow| NewExecution {
        deployment: proofs::object_for_execution(TENANT, "dep".into(), parent),
        ..queued("dep", workflow)
    };
    let refused = fixture.store.execution_create(&request("uninstall")).await;
    assert!(matches!(refused, Err(StoreError::InUse(_))), "{refused:?}");
    assert_eq!(fixture.outcome(fixture.create(request("stop")).await).await, "pending");
}

#[tokio::test]
async fn only_its_parents_own_request_uninstalls_a_component() {
    let fixture = Fixture::new().await;
    fixture.add_component("portal", "dep").await;
    let first = fixture.create(execution("portal", "uninstall")).await;
    let foreign = fixture.store.execution_create(&queued("dep", "uninstall")).await;
    assert!(matches!(foreign, Err(StoreError::InUse(_))), "{foreign:?}");

    let own = NewExecution {
        deployment: proofs::object_for_execution(TENANT, "dep".into(), first),
        ..execution("dep", "uninstall")
    };
    let child = fixture.create(own).await;
    for id in [child, first] {
        fixture.end(id, "failed").await;
    }
    let second = fixture.create(execution("portal", "uninstall")).await;
    let target = proofs::object_for_execution(TENANT, child, second);
    fixture
        .store
        .execution_resume(&target, child, "h", false)
        .await
        .unwrap();
    assert_eq!(fixture.outcome(child).await, "pending");
}

#[tokio::test]
async fn a_provider_waits_for_the_parent_of_a_consumer() {
    let fixture = Fixture::new().await;
    fixture.connect("web").await;
    fixture.add_component("portal", "web").await;
    let members = vec![queued("dep", "uninstall"), queued("portal", "uninstall")];
    let (provider, parent) = (members[0].id, members[1].id);
    fixture.start_group(members).await;
    assert_eq!(fixture.outcome(parent).await, "pending");
    assert_eq!(fixture.outcome(provider).await, "queued");

    fixture.sql("DELETE FROM deployments WHERE id = 'web'").await;
    fixture.end(parent, "terminated").await;
    assert_eq!(fixture.outcome(provider).await, "pending");
}

#[tokio::test]
async fn the_install_of_a_reader_and_the_uninstall_of_its_provider_do_not_overlap() {
    let fixture = Fixture::new().await;
    fixture.read_capability("web", "dep", "create").await;
    let install = fixture.create(execution("web", "install")).await;
    let refused = fixture.store.execution_create(&execution("dep", "uninstall")).await;
    assert!(matches!(refused, Err(StoreError::InUse(_))), "{refused:?}");
    fixture.end(install, "cancelled").await;

    let uninstall = fixture.create(execution("dep", "uninstall")).await;
    let refused = fixture.store.execution_create(&execution("web", "install")).await;
    assert!(refused.unwrap_err().to_string().contains("is being uninstalled"));
    let waiting = fixture.create(queued("web", "install")).await;
    assert_eq!(fixture.outcome(waiting).await, "queued");
    assert_eq!(fixture.store.execution_waits_for(waiting).await.unwrap().len(), 1);
    fixture.end(uninstall, "terminated").await;
    assert_eq!(fixture.outcome(waiting).await, "pending");
}

#[tokio::test]
async fn only_the_response_to_its_owner_names_a_private_consumer() {
    let fixture = Fixture::new().await;
    let (waiting, active) = fixture.make_wait(LateStart::Queue, "uninstall").await;
    fixture.connect("web").await;
    let hide = "UPDATE deployments SET visibility = 'private' WHERE id = 'web'";
    fixture.sql(hide).await;
    fixture.end(active, "terminated").await;
    let stored = fixture.outcome(waiting).await;
    assert!(stored.contains("depend on it") && !stored.contains("web"), "{stored}");

    let response = fixture.store.execution_create(&execution("dep", "uninstall")).await;
    assert!(response.unwrap_err().to_string().contains("`web`"));
}
