//! Generates the status API's OpenAPI document from the types, and checks the runbook against the cause codes.
//! `CONCLAVE_WRITE=1` updates the document.

use std::path::PathBuf;

use conclave_cluster_state::{Origin, Trigger};
use conclave_openapi::adapt_to_generators;
use conclave_status::example::{assessed, stop};
use conclave_status::{
    Availability, CauseCode, ClusterStatus, DrillOutcome, DrillReport, FailoverTimes, FailoverTrigger, LatencySample,
    Objective, Outage, OutageCause, Phase, PrimaryChangeRecord, Severity, SignedDrillReport, StepReport,
};
use jiff::Timestamp;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

use crate::ClusterEvent;
use crate::history::{EventKind, HistoryEvent, HistoryPage};
use crate::prometheus_targets::TargetGroup;
use crate::router::{LeaderCheck, Readiness};

fn assert_up_to_date(relative_path: &str, expected: &str) {
    let path = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join(relative_path);
    if std::env::var_os("CONCLAVE_WRITE").is_some() {
        std::fs::write(&path, expected).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).unwrap() == expected;
    assert!(
        is_current,
        "{} is out of date; rerun with CONCLAVE_WRITE=1",
        path.display()
    );
}

fn response<T: JsonSchema + Serialize>(generator: &mut SchemaGenerator, description: &str, example: &T) -> Value {
    let content = json!({"schema": generator.subschema_for::<T>(), "example": example});
    json!({"description": description, "content": {"application/json": content}})
}

fn event_stream<T: JsonSchema + Serialize>(generator: &mut SchemaGenerator, fields: &str, example: &T) -> Value {
    let content = json!({
        "schema": {"type": "string"},
        "x-data-schema": generator.subschema_for::<T>(),
        "example": format!("{fields}\ndata: {}\n\n", json!(example)),
    });
    let description = "Server-sent events. `x-data-schema` describes the data of each one.";
    json!({"description": description, "content": {"text/event-stream": content}})
}

fn text(description: &str, media_type: &str, example: &str) -> Value {
    json!({"description": description, "content": {media_type: {"schema": {"type": "string"}, "example": example}}})
}

fn example_drill() -> DrillReport {
    DrillReport {
        id: 12,
        cluster_id: "51de3e69-1198-4921-8b72-e703d7ba2fee".into(),
        started_at: Timestamp::UNIX_EPOCH,
        started_by: "conclave drill on node1".into(),
        duration_seconds: 8.5,
        passed: true,
        error: None,
        objectives: vec![Objective {
            name: "pause_seconds".into(),
            limit: 5.0,
            measured: Some(0.4),
            passed: true,
        }],
        steps: vec![StepReport {
            step: "kill:primary".into(),
            node: "node1".into(),
            passed: true,
            start_seconds: 0.5,
            primary_before: "node1".into(),
            primary_after: "node2".into(),
            pause_seconds: Some(0.4),
            healing_seconds: Some(3.8),
            acknowledged: Some(370),
            failed: Some(85),
            lost: Some(0),
            phases: vec![Phase {
                name: "detection".into(),
                start_seconds: 0.0,
                end_seconds: 0.1,
            }],
            description: "The manager, PostgreSQL and RabbitMQ on node1 are killed, and restart after 4 s.".into(),
            fault_seconds: Some(4.0),
            ..StepReport::default()
        }],
        latency: vec![LatencySample {
            at_seconds: 0.0,
            max_ms: Some(4),
        }],
        outcome: DrillOutcome::Passed,
        operator: Some("alice".into()),
        reason: Some("Quarterly failover test".into()),
        plan: vec!["kill:primary".into()],
        uses_rest: true,
        ..DrillReport::default()
    }
}

fn example_signed_drill() -> SignedDrillReport {
    SignedDrillReport {
        report: r#"{"id":12,…}"#.into(),
        signature: "MEUCIQ…".into(),
        certificate: "-----BEGIN CERTIFICATE-----\n…".into(),
    }
}

fn example_primary_change() -> PrimaryChangeRecord {
    PrimaryChangeRecord {
        at: Timestamp::UNIX_EPOCH,
        epoch: 3,
        former: "node1".into(),
        former_timeline: 1,
        node: "node2".into(),
        is_planned: false,
        trigger: Some(FailoverTrigger::ManagerStopped),
        drill: Some(12),
        origin: Some(Origin {
            drill: Some(12),
            ..Origin::new(Trigger::Drill).by("alice")
        }),
    }
}

fn example_availability() -> Availability {
    let at = |text: &str| text.parse().unwrap();
    let times = |count, seconds| FailoverTimes {
        count,
        median_seconds: seconds,
        max_seconds: seconds,
    };
    Availability {
        from: at("2026-11-01T00:00:00Z"),
        to: at("2026-12-01T00:00:00Z"),
        availability: Some(0.999_999_5),
        availability_excluding_planned: Some(0.999_999_5),
        outage_seconds: 1.3,
        unplanned_outage_seconds: 1.3,
        unavailable_since: None,
        failovers: times(1, Some(1.3)),
        switchovers: times(0, None),
        outages: vec![Outage {
            start: at("2026-11-10T09:00:00Z"),
            end: at("2026-11-10T09:00:01.3Z"),
            seconds: 1.3,
            count: 1,
            cause: OutageCause::Failover,
            planned: false,
            drill: false,
            primary_before: "node1".into(),
            primary_after: "node2".into(),
        }],
    }
}

fn openapi() -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with_transform(adapt_to_generators)
        .for_serialize();
    let generator = &mut settings
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .into_generator();
    let status = assessed(3, |status, _| stop(status, 3));
    let outage = assessed(3, |status, _| (status.minority, status.leader) = (true, None));
    let readiness = |status: &ClusterStatus| Readiness {
        ready: !status.minority,
        status: status.status,
        minority: status.minority,
        causes: status.causes.clone(),
    };
    let leader = |is_leader| LeaderCheck {
        is_leader,
        term: 4,
        leader: Some("node1".into()),
        minority: false,
    };
    let recorded = HistoryEvent {
        id: 41,
        ..HistoryEvent::new(
            EventKind::NodeDown,
            Timestamp::UNIX_EPOCH,
            "node3",
            "node3 is down".into(),
            Origin::new(Trigger::Failure).because("it does not respond to the leader"),
        )
        .published(None)
    };
    let live = ClusterEvent {
        number: 7,
        at: Timestamp::UNIX_EPOCH,
        kind: "node_dead",
        subject: Some("node3".into()),
        text: "node3 was declared dead".into(),
        details: json!({"id": 3}),
    };
    let parameter = |name: &str, location: &str, kind: &str, description: &str| {
        json!({
            "name": name,
            "in": location,
            "required": location == "path",
            "description": description,
            "schema": {"type": kind},
        })
    };
    let after = parameter(
        "after",
        "query",
        "integer",
        "Returns only the events with a greater ID.",
    );
    let last_event = parameter(
        "Last-Event-ID",
        "header",
        "string",
        "The ID of the last event that the client received.",
    );
    let month = parameter(
        "month",
        "query",
        "string",
        "A calendar month in UTC, such as `2026-11`.",
    );
    let from = parameter(
        "from",
        "query",
        "string",
        "A date or a time. The default is 30 days before `to`.",
    );
    let to = parameter("to", "query", "string", "A date or a time. The default is now.");
    let since = parameter(
        "since",
        "query",
        "string",
        "A date or a time. Earlier events are left out.",
    );
    let until = parameter(
        "until",
        "query",
        "string",
        "A date or a time. Only earlier events are returned.",
    );
    let drill_limit = parameter("limit", "query", "integer", "The maximum number of reports.");
    let drill_id = parameter("id", "path", "integer", "The drill's ID.");
    let invalid = text(
        "A parameter is invalid.",
        "text/plain",
        "Last-Event-ID must be the ID of a history event",
    );
    let not_found = text(
        "The report does not exist or is no longer kept.",
        "text/plain",
        "there is no report of drill 7",
    );
    let get = |id: &str, summary: &str, parameters: &[&Value], responses: Value| {
        let operation = json!({
            "operationId": id,
            "summary": summary,
            "parameters": parameters,
            "responses": responses,
        });
        json!({"get": operation})
    };
    let page = HistoryPage {
        items: vec![recorded.clone()],
        last_id: 41,
        ..HistoryPage::default()
    };
    let target = TargetGroup::new(
        "51de3e69-1198-4921-8b72-e703d7ba2fee",
        "node1",
        "192.0.2.11:8500".into(),
    );
    let paths = json!({
        "/v1/cluster/status": get("getStatus", "Get the health of the cluster and of every node", &[],
            json!({"200": response(generator, "The status, also during an outage.", &status)})),
        "/v1/cluster/nodes": get("listNodes", "Get the health of every node", &[],
            json!({"200": response(generator, "The `nodes` field of the status.", &status.nodes)})),
        "/v1/cluster/history": get(
            "listHistory", "List the events of a period, or else the last 1,000", &[&since, &until, &after],
            json!({"200": response(generator, "The events.", &page), "400": invalid})),
        "/v1/cluster/history/stream": get(
            "streamHistory", "Follow the recorded events, resuming on any node", &[&after, &last_event],
            json!({"200": event_stream(generator, "id: 41", &recorded), "400": invalid})),
        "/v1/cluster/events": get(
            "streamEvents", "Follow the detailed events that the responding node observes", &[&last_event],
            json!({"200": event_stream(generator, "event: node_dead\nid: 5f3a9c01-7", &live)})),
        "/v1/cluster/availability": get(
            "getAvailability", "Get the availability and the outages of a period", &[&month, &from, &to],
            json!({"200": response(generator, "The availability.", &example_availability()), "400": invalid})),
        "/v1/cluster/primary-changes": get("listPrimaryChanges", "List the recent failovers and switchovers", &[],
            json!({"200": response(generator, "The changes, newest first.", &vec![example_primary_change()])})),
        "/v1/cluster/drills": get("listDrills", "List the drill reports", &[&drill_limit],
            json!({"200": response(generator, "The reports, newest first.", &vec![example_drill()])})),
        "/v1/cluster/drills/{id}": get("getDrill", "Get a drill report", &[&drill_id],
            json!({"200": response(generator, "The report.", &example_drill()), "404": not_found})),
        "/v1/cluster/drills/{id}/signed": get("getSignedDrill", "Get a drill report with its signature", &[&drill_id],
            json!({"200": response(generator, "The signed report.", &example_signed_drill()), "404": not_found})),
        "/v1/cluster/drills/{id}/report.html": get("getDrillPage", "Get a drill report as a page", &[&drill_id],
            json!({"200": text("A self-contained page.", "text/html", "<!DOCTYPE html>"), "404": not_found})),
        "/v1/cluster/prometheus-targets": get("listPrometheusTargets", "List the nodes for `http_sd`", &[], json!({
            "200": response(generator, "One target group for each node.", &vec![target]),
            "503": text("The node is still joining.", "text/plain", "this node does not know the members"),
        })),
        "/health/live": get("checkLive", "Check that the manager responds", &[],
            json!({"200": text("The manager is running.", "text/plain", "live")})),
        "/health/ready": get("checkReady", "Check that this node can serve clients", &[], json!({
            "200": response(generator, "The node is ready.", &readiness(&status)),
            "503": response(generator, "The node is not ready.", &readiness(&outage)),
        })),
        "/health/leader": get("checkLeader", "Check that this node is the leader", &[], json!({
            "200": response(generator, "The node is the leader.", &leader(true)),
            "503": response(generator, "The node is not the leader.", &leader(false)),
        })),
    });
    let description =
        "Every node serves this API over HTTPS on port 8500, without authentication. Later releases may add fields.";
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Conclave status API", "version": "1", "description": description},
        "paths": paths,
        "components": {"schemas": generator.take_definitions(true)},
    })
}

#[test]
fn openapi_reference_is_up_to_date() {
    assert_up_to_date("src/openapi.json", &format!("{:#}\n", openapi()));
}

#[test]
fn runbook_has_an_entry_for_every_code_and_a_procedure_for_every_failure() {
    let page = include_str!("../../../docs/operations/runbook.md");
    let entries: Vec<(&str, &str)> = page
        .split("\n### ")
        .skip(1)
        .filter_map(|entry| entry.split_once('\n'))
        .collect();
    assert_eq!(
        entries.len(),
        CauseCode::ALL.len(),
        "the runbook has an entry for an unknown code, or lacks one"
    );
    for code in CauseCode::ALL {
        let name = code.as_str();
        let (_, entry) = entries.iter().find(|(heading, _)| *heading == name).expect(name);
        let words = entry.split_whitespace().collect::<Vec<_>>().join(" ");
        let opening = format!("{} Severity: {}.", code.summary(), code.severity().as_str());
        assert!(words.starts_with(&opening), "{name} must start with: {opening}");
        for part in ["**Diagnose.**", "**Repair.**", "**Verify.**"] {
            assert!(
                code.severity() == Severity::Warning || entry.contains(part),
                "{name} lacks {part}"
            );
        }
    }
}

#[test]
fn drill_page_escapes_text() {
    let page = DrillReport {
        error: Some("<script>".into()),
        ..example_drill()
    }
    .to_html();
    assert!(page.contains("&lt;script&gt;") && !page.contains("<script"), "{page}");
}
