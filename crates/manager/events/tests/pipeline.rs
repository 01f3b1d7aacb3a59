//! From operations and foreign producers into the record, through a real RabbitMQ and a real PostgreSQL.

#![allow(clippy::unwrap_used, reason = "a test fails where something is not as it should be")]

use std::time::{Duration, Instant};

use conclave_events::{EventOutlet, EventPipeline, PipelineOptions, PipelineStatus};
use conclave_messaging::{Message, Publisher, topology};
use conclave_runtime::{Tasks, clock};
use conclave_store::{ListQuery, NewBlueprint, Resource, Store, TenantScope, Visibility};
use conclave_testkit::{TestBroker, TestDatabase};
use conclave_types::{EventKind, EventRecord, ExecutionId};
use serde_json::{Value, json};
use tokio::sync::watch;
use uuid::Uuid;

const TENANT: &str = "default_tenant";
const DEADLINE: Duration = Duration::from_secs(60);

struct Place {
    postgres: TestDatabase,
    broker: TestBroker,
    store: Store,
}

impl Place {
    async fn new() -> Self {
        let postgres = TestDatabase::create().await;
        let broker = TestBroker::start().await;
        let store = postgres.store().await;
        Self {
            postgres,
            broker,
            store,
        }
    }

    /// An execution: the one of a blueprint's upload.
    async fn execution(&self, id: ExecutionId) -> ExecutionId {
        let blueprint = NewBlueprint {
            tenant: TENANT.into(),
            id: format!("bp-{id}"),
            visibility: Visibility::TENANT,
            creator: 0,
            main_file_name: "blueprint.yaml".into(),
            description: None,
            plan: json!({"nodes": []}),
            labels: json!([]),
            upload_execution: id,
        };
        self.store.blueprint_create(&blueprint).await.unwrap();
        id
    }

    fn publisher(&self, tasks: &Tasks) -> Publisher {
        let brokers = watch::channel(vec![self.broker.address()]).1;
        Publisher::start(self.broker.access(), brokers, tasks)
    }

    fn pipeline(&self, tasks: &Tasks) -> EventPipeline {
        let options = PipelineOptions {
            broker: self.broker.address(),
            access: self.broker.access(),
            store: self.store.clone(),
            ready: watch::channel(true).1,
        };
        EventPipeline::start(options, tasks)
    }

    /// The texts that are recorded for an execution, in the order of clients.
    async fn texts(&self, execution: ExecutionId) -> Vec<String> {
        let mut query = ListQuery::all(TenantScope::All).with("execution_id", &execution.to_string());
        query.size = Some(100_000);
        let page = self.store.list(Resource::EVENTS, &query).await.unwrap();
        let text = |item: &Value| item["message"].as_str().unwrap().to_owned();
        page.items.iter().map(text).collect()
    }

    async fn wait_texts(&self, execution: ExecutionId, count: usize) -> Vec<String> {
        let end = Instant::now() + DEADLINE;
        loop {
            let texts = self.texts(execution).await;
            if texts.len() >= count {
                return texts;
            }
            assert!(Instant::now() < end, "{} of {count} lines are recorded", texts.len());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn stop(self) {
        self.broker.stop().await;
        drop(self.postgres);
    }
}

fn line(execution: ExecutionId, text: &str) -> EventRecord {
    let kind = EventKind::Log {
        logger: "ctx.1".into(),
        level: "info".into(),
    };
    EventRecord {
        message: text.into(),
        ..EventRecord::new(Uuid::now_v7(), execution, kind, clock::now())
    }
}

/// As the Python library of 4.4 to 6.1 sends it.
fn foreign(execution: ExecutionId, text: &str) -> Message {
    let body = json!({
        "type": "cloudify_event", "event_type": "task_started", "timestamp": "2026-01-02T03:04:05.678Z", "message_code": null,
        "message": {"text": text, "arguments": null},
        "context": {"blueprint_id": "bp", "deployment_id": "dep", "execution_id": execution, "workflow_id": "install",
            "node_id": "vm_1", "node_name": "vm", "operation": "cloudify.interfaces.lifecycle.start",
            "task_current_retries": 0, "task_total_retries": 60, "tenant": {"name": TENANT}},
    });
    Message {
        exchange: topology::EVENTS.into(),
        routing_key: topology::EVENT_KEY.into(),
        id: "not a uuid".into(),
        body: body.to_string().into_bytes(),
        ..Message::default()
    }
}

async fn connected(pipeline: &EventPipeline) {
    let end = Instant::now() + DEADLINE;
    while !pipeline.status().consuming {
        assert!(Instant::now() < end, "the pipeline connects");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_reach_the_record_once_and_in_order() {
    let place = Place::new().await;
    let tasks = Tasks::new("test");
    let publisher = place.publisher(&tasks);
    let outlet = EventOutlet::start(place.store.clone(), &tasks);
    let pipeline = place.pipeline(&tasks);
    connected(&pipeline).await;
    tokio::time::timeout(DEADLINE, publisher.connected()).await.unwrap();
    let execution = place.execution(ExecutionId(Uuid::new_v4())).await;

    // One line after the other: how soon each is visible.
    let mut slowest = Duration::ZERO;
    for number in 0..20 {
        let begun = Instant::now();
        outlet.send(line(execution, &format!("line {number:05}"))).await;
        place.wait_texts(execution, number + 1).await;
        slowest = slowest.max(begun.elapsed());
    }
    eprintln!("a line is visible after at most {slowest:?}");

    // As fast as a script can.
    let begun = Instant::now();
    for number in 20..5020 {
        outlet.send(line(execution, &format!("line {number:05}"))).await;
    }
    outlet.flush().await;
    eprintln!("5000 lines recorded in {:?}", begun.elapsed());
    let expected: Vec<String> = (0..5020).map(|number| format!("line {number:05}")).collect();
    assert_eq!(place.texts(execution).await, expected);
    assert_eq!((outlet.status().under_way, outlet.status().recorded), (0, 5020));

    // Foreign messages: two equal ones are two; one with an id that comes twice is one.
    let other = place.execution(ExecutionId(Uuid::new_v4())).await;
    let repeated = Message {
        id: Uuid::now_v7().to_string(),
        ..foreign(other, "twice")
    };
    let malformed = Message {
        body: b"{\"type\": \"cloudify_log\"}".to_vec(),
        ..repeated.clone()
    };
    let batch = [
        foreign(other, "same"),
        foreign(other, "same"),
        malformed,
        repeated.clone(),
        repeated,
    ];
    assert!(publisher.publish(&batch).await.iter().all(Option::is_some));
    assert_eq!(place.wait_texts(other, 3).await, ["same", "same", "twice"]);
    assert_eq!(pipeline.status().rejected, 1);

    // Unknown executions: one appears in time, one never.
    let (late, never) = (ExecutionId(Uuid::new_v4()), ExecutionId(Uuid::new_v4()));
    assert!(
        publisher
            .publish(&[foreign(late, "late"), foreign(never, "never")])
            .await
            .iter()
            .all(Option::is_some)
    );
    let end = Instant::now() + DEADLINE;
    while pipeline.status().parked < 2 {
        assert!(Instant::now() < end, "both are parked");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    place.execution(late).await;
    assert_eq!(place.wait_texts(late, 1).await, ["late"]);
    let given_up = |status: PipelineStatus| (status.unknown, status.parked) == (1, 0);
    while !given_up(pipeline.status()) {
        assert!(Instant::now() < end, "the other is given up: {:?}", pipeline.status());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    // The broker dies in mid-stream: what it has confirmed is there, once, and the manager's own lines don't wait for it.
    let third = place.execution(ExecutionId(Uuid::new_v4())).await;
    let expected: Vec<String> = (0..3000).map(|number| format!("line {number:05}")).collect();
    for texts in expected.chunks(500) {
        let batch: Vec<Message> = texts.iter().map(|text| foreign(third, text)).collect();
        assert!(publisher.publish(&batch).await.iter().all(Option::is_some));
    }
    place.broker.crash().await;
    outlet.send(line(execution, "meanwhile")).await;
    outlet.flush().await;
    assert_eq!(place.texts(execution).await.len(), 5021);
    assert_eq!(place.wait_texts(third, expected.len()).await, expected);

    // What is under way at the stop is stored.
    for number in 0..100 {
        outlet.send(line(execution, &format!("last {number}"))).await;
    }
    tasks.stop(DEADLINE).await;
    assert_eq!(place.texts(execution).await.len(), 5121);
    place.stop().await;
}
