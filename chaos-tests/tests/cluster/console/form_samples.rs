//! An entry for each form of the console, and the result that it must store.

use conclave_chaos_tests::Api;
use serde_json::{Value, json};

pub(super) struct Sample {
    pub(super) page: &'static str,
    /// The names of the fields with their entries. `input.` is implied for the forms beside a list.
    entries: &'static [(&'static str, &'static str)],
    /// What another session changes while the form is open: a request and its body.
    pub(super) meanwhile: (&'static str, &'static str),
    /// An API path, and JSON that is a part of its response.
    stored: (&'static str, &'static str),
}

const NOTHING: (&str, &str) = ("", "");
const SCHEDULE: &str = "/execution-schedules/nightly?deployment_id=eu";

/// The pages whose forms have no sample: those that take files, that need an identity provider, or that store nothing
/// which the API shows.
pub(super) const WITHOUT_SAMPLE: [&str; 6] = [
    "/upload",
    "/upload/plugins",
    "/upload/snapshots",
    "/users?new=Link to provider",
    "/password",
    "/cluster/invite",
];

/// The samples, in an order in which their objects exist. The browser is in Europe/Berlin.
#[rustfmt::skip]
pub(super) const SAMPLES: &[Sample] = &[
    Sample {
        page: "/secrets?new=New secret",
        entries: &[("key", "alpha"), ("value", "it's\n  two lines"), ("is_hidden_value", "true")],
        meanwhile: ("PUT /secrets/aaa", r#"{"value": "first row"}"#),
        stored: ("/secrets/alpha", r#"{"value": "it's\n  two lines", "is_hidden_value": true}"#),
    },
    Sample {
        page: "/secrets?new=Change value&of=key%3Dalpha",
        entries: &[("value", "{a: 1")],
        meanwhile: ("PATCH /secrets/alpha", r#"{"is_hidden_value": false}"#),
        stored: ("/secrets/alpha", r#"{"value": "{a: 1", "is_hidden_value": false}"#),
    },
    Sample {
        page: "/sites?new=New site",
        entries: &[("name", "rome"), ("location", "41.5, 12.5")],
        meanwhile: ("PUT /sites/oslo", "{}"),
        stored: ("/sites/rome", r#"{"latitude": 41.5}"#),
    },
    Sample {
        page: "/sites?new=Edit&of=name%3Drome",
        entries: &[("new_name", "roma")],
        meanwhile: ("POST /sites/rome", r#"{"location": "42.5,12.5"}"#),
        stored: ("/sites/roma", r#"{"latitude": 42.5}"#),
    },
    Sample {
        page: "/tenants?new=New tenant",
        entries: &[("name", "shop")],
        meanwhile: ("POST /tenants/other", "{}"),
        stored: ("/tenants/shop", r#"{"name": "shop"}"#),
    },
    Sample {
        page: "/users?new=New user",
        entries: &[("username", "ada"), ("password", "PASSWORD"), ("tenant_name", "shop"), ("role", "viewer")],
        meanwhile: NOTHING,
        stored: ("/users/ada?_get_data=true", r#"{"role": "default", "tenants": {"shop": {"roles": ["viewer"]}}}"#),
    },
    Sample {
        page: "/users?new=Assign role",
        entries: &[("username", "ada"), ("tenant_name", "other"), ("role", "user")],
        meanwhile: NOTHING,
        stored: ("/users/ada?_get_data=true", r#"{"tenants": {"other": {"roles": ["user"]}}}"#),
    },
    Sample {
        page: "/users?new=Change role",
        entries: &[("username", "ada"), ("tenant_name", "other"), ("role", "manager")],
        meanwhile: NOTHING,
        stored: ("/users/ada?_get_data=true", r#"{"tenants": {"other": {"roles": ["manager"]}}}"#),
    },
    Sample {
        page: "/users?new=Revoke role",
        entries: &[("username", "ada"), ("tenant_name", "other")],
        meanwhile: NOTHING,
        stored: ("/users/ada", r#"{"tenants": 1}"#),
    },
    Sample {
        page: "/users?new=Set password&of=username%3Dada",
        entries: &[("password", "PASSWORD")],
        meanwhile: ("POST /users/ada", r#"{"password": "another one"}"#),
        stored: ("/users/ada", r#"{"active": true}"#),
    },
    Sample {
        page: "/users?new=Edit&of=username%3Dada",
        entries: &[("role", "sys_admin")],
        meanwhile: NOTHING,
        stored: ("/users/ada", r#"{"role": "sys_admin"}"#),
    },
    Sample {
        page: "/user-groups?new=New group",
        entries: &[("group_name", "team")],
        meanwhile: ("POST /user-groups", r#"{"group_name": "aaa"}"#),
        stored: ("/user-groups/team", r#"{"role": "default"}"#),
    },
    Sample {
        page: "/user-groups?new=Add member",
        entries: &[("group_name", "team"), ("username", "ada")],
        meanwhile: NOTHING,
        stored: ("/user-groups/team?_get_data=true", r#"{"users": ["ada"]}"#),
    },
    Sample {
        page: "/user-groups?new=Remove member",
        entries: &[("group_name", "team"), ("username", "ada")],
        meanwhile: NOTHING,
        stored: ("/user-groups/team", r#"{"users": 0}"#),
    },
    Sample {
        page: "/user-groups?new=Assign role",
        entries: &[("group_name", "team"), ("tenant_name", "shop"), ("role", "user")],
        meanwhile: NOTHING,
        stored: ("/user-groups/team?_get_data=true", r#"{"tenants": {"shop": "user"}}"#),
    },
    Sample {
        page: "/user-groups?new=Change role",
        entries: &[("group_name", "team"), ("tenant_name", "shop"), ("role", "viewer")],
        meanwhile: NOTHING,
        stored: ("/user-groups/team?_get_data=true", r#"{"tenants": {"shop": "viewer"}}"#),
    },
    Sample {
        page: "/user-groups?new=Revoke role",
        entries: &[("group_name", "team"), ("tenant_name", "shop")],
        meanwhile: NOTHING,
        stored: ("/user-groups/team", r#"{"tenants": 0}"#),
    },
    Sample {
        page: "/user-groups?new=Edit&of=name%3Dteam",
        entries: &[("role", "sys_admin")],
        meanwhile: ("POST /user-groups/team", r#"{"oidc_group": "staff"}"#),
        stored: ("/user-groups/team", r#"{"role": "sys_admin", "oidc_group": "staff"}"#),
    },
    Sample {
        page: "/tokens?new=New token",
        entries: &[("description", "for the pipeline"), ("expiration_date", "2040-07-01 12:00")],
        meanwhile: NOTHING,
        stored: ("/tokens?_search=pipeline", r#"{"items": [{"expiration_date": "2040-07-01T10:00:00.000Z"}]}"#),
    },
    Sample {
        page: "/webhooks?new=New webhook",
        entries: &[("name", "chat"), ("url", "https://127.0.0.1:1/a"), ("on_success", "true"), ("on_health", "false"),
            ("on_approval_request", "false"), ("workflows", "none"), ("labels", "env=none")],
        meanwhile: NOTHING,
        stored: ("/webhooks/chat", r#"{"events": ["execution.failed", "execution.succeeded"], "workflows": ["none"]}"#),
    },
    Sample {
        page: "/webhooks?new=Edit&of=name%3Dchat",
        entries: &[("format", "slack"), ("labels", "")],
        meanwhile: ("PATCH /webhooks/chat", r#"{"workflows": ["other"]}"#),
        stored: ("/webhooks/chat", r#"{"format": "slack", "labels": [], "workflows": ["other"], "host": "127.0.0.1",
            "events": ["execution.failed", "execution.succeeded"]}"#),
    },
    Sample {
        page: "/blueprints/shop-2.4/deploy",
        entries: &[("id", "eu"), ("display_name", "Shop EU"), ("labels", "env=prod\ntier=web"), ("site", "roma"),
            ("input.release", "3.10")],
        meanwhile: ("PUT /sites/athens", "{}"),
        stored: ("/deployments/eu", r#"{"display_name": "Shop EU", "site_name": "roma", "inputs": {"release": "3.10"},
            "installation_status": "active"}"#),
    },
    Sample {
        page: "/deployments/eu/edit",
        entries: &[("labels", "env=prod\nowner=ada"), ("site", "oslo")],
        meanwhile: ("PATCH /deployments/eu",
            r#"{"display_name": "Renamed", "labels": [{"env": "prod"}, {"tier": "web"}, {"new": "kept"}]}"#),
        stored: ("/deployments/eu", r#"{"display_name": "Renamed", "site_name": "oslo",
            "labels": [{"key": "env"}, {"key": "new"}, {"key": "owner"}]}"#),
    },
    Sample {
        page: "/deployments/eu/run?workflow=stop",
        entries: &[("input.node_ids[]", "true"), ("queue", "true")],
        meanwhile: ("PATCH /deployments/eu", r#"{"display_name": "Renamed again"}"#),
        stored: ("/executions?workflow_id=stop", r#"{"items": [{"parameters": {"node_ids": ["edge_host"]}}]}"#),
    },
    Sample {
        page: "/deployments/eu/update",
        entries: &[("input.fault", "other")],
        meanwhile: ("PATCH /deployments/eu", r#"{"display_name": "Renamed once more"}"#),
        stored: ("/deployments/eu", r#"{"inputs": {"release": "3.10", "fault": "other"}}"#),
    },
    Sample {
        page: "/bulk?all=true",
        entries: &[("workflow", "check_status"), ("confirmation", "1")],
        meanwhile: ("PUT /deployments/unseen", r#"{"blueprint_id": "shop-2.4"}"#),
        stored: ("/executions?workflow_id=check_status", r#"{"items": [{"deployment_id": "eu"}]}"#),
    },
    Sample {
        page: "/execution-schedules?new=New schedule",
        entries: &[("id", "nightly"), ("deployment_id", "eu"), ("workflow_id", "scale"), ("since", "2040-03-24 22:00"),
            ("recurrence", "1 day"), ("count", "2"), ("slip", "5"),
            ("parameters", "{scalable_entity_name: app_host, delta: 1}")],
        meanwhile: NOTHING,
        stored: (SCHEDULE, r#"{"all_next_occurrences": ["2040-03-24 21:00:00", "2040-03-25 20:00:00"], "slip": 5,
            "parameters": {"delta": 1}}"#),
    },
    Sample {
        page: "/execution-schedules?new=Edit&of=id%3Dnightly%26deployment_id%3Deu",
        entries: &[("since", "2040-03-24 23:00")],
        meanwhile: ("PATCH /execution-schedules/nightly?deployment_id=eu", r#"{"stop_on_fail": true}"#),
        stored: (SCHEDULE, r#"{"all_next_occurrences": ["2040-03-24 22:00:00", "2040-03-25 21:00:00"], "slip": 5,
            "stop_on_fail": true}"#),
    },
    Sample {
        page: "/execution-schedules?new=Edit&of=id%3Dnightly%26deployment_id%3Deu",
        entries: &[("recurrence", ""), ("count", "")],
        meanwhile: NOTHING,
        stored: (SCHEDULE, r#"{"all_next_occurrences": ["2040-03-24 22:00:00"], "rule": {"recurrence": null}}"#),
    },
    Sample {
        page: "/log-bundles?new=New log bundle",
        entries: &[("id", "logs")],
        meanwhile: NOTHING,
        stored: ("/log-bundles/logs", r#"{"id": "logs"}"#),
    },
    Sample {
        page: "/snapshots?new=New snapshot",
        entries: &[("id", "monday"), ("without_logs", "true")],
        meanwhile: NOTHING,
        stored: ("/executions?workflow_id=create_snapshot&_include_system_workflows=true",
            r#"{"items": [{"parameters": {"include_logs": false}}]}"#),
    },
];

/// Returns whether `actual` has everything in `expected`. Lists must have the same length, in any order.
fn contains(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, value)| contains(&actual[name], value)),
        (Value::Array(all), Value::Array(items)) => {
            all.len() == items.len() && items.iter().all(|item| all.iter().any(|other| contains(other, item)))
        }
        _ => actual == expected,
    }
}

impl Sample {
    pub(super) fn entries(&self) -> impl Iterator<Item = (String, &str)> {
        let prefix = if self.page.contains("?new=") { "input." } else { "" };
        self.entries
            .iter()
            .map(move |(name, text)| (format!("{prefix}{name}"), *text))
    }

    /// Waits for the executions of the deployments, and checks the result.
    pub(super) async fn assert_stored(&self, api: &Api) {
        for execution in api
            .list("/executions?status=pending&status=queued&status=started")
            .await
        {
            api.finish(&execution["id"]).await;
        }
        let (path, expected) = self.stored;
        let actual = api.get(path).await;
        let expected: Value = serde_json::from_str(expected).unwrap();
        assert!(contains(&actual, &expected), "{}: {actual}", self.page);
        if self.page.contains("Set password") {
            Api(api.0.clone().as_user("ada", "PASSWORD"))
                .send("POST /tokens", json!({}))
                .await;
        }
    }
}
