//! What operators look after.

use http::Method;
use maud::html;
use serde_json::{Value, json};

use super::{Act, Kind, New, at, when};
use crate::api::{encode, text};
use crate::frame::Tab;
use crate::marks::Mark;
use crate::words::sentence;

pub(super) const KINDS: &[Kind] = &[
    Kind {
        path: "/deployment-updates",
        title: "Updates",
        tab: Tab::Resources,
        may: "deployment_update_list",
        one: "update",
        keys: &["id"],
        query: &[("_sort", "-created_at")],
        columns: &[
            ("Deployment", |update, visitor| {
                let id = text(update, "deployment_id");
                html! { a href=(visitor.of("deployments", id)) { (id) } }
            }),
            ("State", |update, visitor| {
                let shown = state(&text(update, "state").replace("_workflow", ""));
                match text(update, "execution_id") {
                    "" => shown,
                    id => html! { a.plain href=(visitor.of("executions", id)) { (shown) } },
                }
            }),
            ("From", |update, _| html! { (text(update, "old_blueprint_id")) }),
            ("To", |update, _| html! { (text(update, "new_blueprint_id")) }),
            ("Changed inputs", |update, _| {
                let inputs = update["new_inputs"].as_object().into_iter().flatten();
                html! { @for (name, value) in inputs { @if update["old_inputs"][name] != *value { (name) " " } } }
            }),
            ("Begun", |update, _| when(&update["created_at"])),
        ],
        forms: &[New {
            words: "Update",
            may: "deployment_update_create",
            fields: || {
                json!({
                    "deployment_id": {"type": "deployment_id", "display_label": "Deployment"},
                    "blueprint_id": {"type": "blueprint_id", "required": false, "display_label": "Another blueprint"},
                    "inputs": {"type": "dict", "required": false, "display_label": "Inputs that change"},
                })
            },
            request: |values| {
                (
                    Method::POST,
                    at("deployment-updates", values, "deployment_id") + "/update/initiate",
                    json!({"blueprint_id": values["blueprint_id"], "inputs": values["inputs"]}),
                )
            },
            tells: None,
        }],
        acts: &[],
        about: "A deployment gets another blueprint or other inputs while it runs. One that fails is rolled back.",
    },
    Kind {
        path: "/agents",
        title: "Agents",
        tab: Tab::Resources,
        may: "agent_list",
        one: "agent",
        keys: &["name"],
        query: &[("_sort", "name")],
        columns: &[
            ("Agent", |agent, visitor| {
                html! {
                    a href={(visitor.of("deployments", text(agent, "deployment_id"))) "?instance=" (encode(text(agent, "node_instance_id")))} { (text(agent, "name")) }
                }
            }),
            ("State", |agent, _| state(text(agent, "state"))),
            ("Last seen", |agent, _| when(&agent["last_seen"])),
            ("Deployment", |agent, _| html! { (text(agent, "deployment_id")) }),
            (
                "Host",
                |agent, _| html! { (text(agent, "ip")) " " span.dim { (text(agent, "system")) } },
            ),
            ("Version", |agent, _| html! { (text(agent, "version")) }),
        ],
        forms: &[],
        acts: &[],
        about: "One comes with each host that is installed, and runs the operations there.",
    },
    Kind {
        path: "/snapshots",
        title: "Snapshots",
        tab: Tab::Resources,
        may: "snapshot_list",
        one: "snapshot",
        keys: &["id"],
        query: &[("_sort", "-created_at")],
        columns: &[
            ("Snapshot", |snapshot, _| html! { strong { (text(snapshot, "id")) } }),
            (
                "State",
                |snapshot, _| html! { (state(text(snapshot, "status"))) " " (text(snapshot, "error")) },
            ),
            ("Made", |snapshot, _| when(&snapshot["created_at"])),
            ("File", |snapshot, visitor| {
                html! {
                    @if is_whole(snapshot) { a href=(visitor.of("snapshots", text(snapshot, "id"))) download { "Download" } }
                }
            }),
        ],
        forms: &[New {
            words: "New snapshot",
            may: "snapshot_create",
            fields: || {
                json!({
                    "id": {"type": "string", "display_label": "Name"},
                    "without_logs": {"type": "boolean", "default": false, "display_label": "Leave the logs out"},
                })
            },
            request: |values| {
                (
                    Method::PUT,
                    at("snapshots", values, "id"),
                    json!({"include_logs": values["without_logs"] != true}),
                )
            },
            tells: None,
        }],
        acts: &[
            Act {
                words: "Restore",
                may: "snapshot_restore",
                lost: "It replaces everything in all tenants, users and their passwords too. What was done since is lost.",
                is_offered: is_whole,
                method: Method::POST,
                path: |snapshot| at("snapshots", snapshot, "id") + "/restore",
                body: || json!({"force": true}),
                tells: None,
            },
            Act::delete("snapshot_delete", "Nobody can go back to it then.", |snapshot| {
                at("snapshots", snapshot, "id")
            }),
        ],
        about: "All that users have made, in one file that the first administrator can go back to.",
    },
    Kind {
        path: "/backups",
        title: "Backups",
        tab: Tab::Resources,
        may: "snapshot_list",
        one: "backup",
        keys: &["id"],
        query: &[],
        columns: &[
            ("Backup", |backup, _| html! { strong { (text(backup, "id")) } }),
            ("Made", |backup, _| when(&backup["created_at"])),
            (
                "Size",
                |backup, _| html! { (backup["bytes"].as_u64().unwrap_or_default() >> 20) " MiB" },
            ),
            ("Read back", |backup, _| {
                if backup["verified_at"].is_null() {
                    Mark::Drift.with("Never")
                } else {
                    when(&backup["verified_at"])
                }
            }),
            ("Log last archived", |backup, _| when(&backup["archived_at"])),
        ],
        forms: &[],
        acts: &[],
        about: "With backup.target in the nodes' configuration, conclave backup create makes one of the whole database.",
    },
    Kind {
        path: "/log-bundles",
        title: "Log bundles",
        tab: Tab::Resources,
        may: "log_bundle_list",
        one: "log bundle",
        keys: &["id"],
        query: &[("_sort", "-created_at")],
        columns: &[
            ("Log bundle", |bundle, _| html! { strong { (text(bundle, "id")) } }),
            (
                "State",
                |bundle, _| html! { (state(text(bundle, "status"))) " " (text(bundle, "error")) },
            ),
            ("Made", |bundle, _| when(&bundle["created_at"])),
            ("File", |bundle, visitor| {
                html! {
                    @if bundle["status"] == "created" { a href=(visitor.of("log-bundles", text(bundle, "id"))) download { "Download" } }
                }
            }),
        ],
        forms: &[New {
            words: "New log bundle",
            may: "log_bundle_create",
            fields: || json!({"id": {"type": "string", "display_label": "Name"}}),
            request: |values| (Method::PUT, at("log-bundles", values, "id"), json!({"queue": false})),
            tells: None,
        }],
        acts: &[Act::delete(
            "log_bundle_delete",
            "The nodes keep their logs.",
            |bundle| at("log-bundles", bundle, "id"),
        )],
        about: "The logs of all nodes in one file.",
    },
];

fn is_whole(snapshot: &Value) -> bool {
    ["created", "uploaded"].contains(&text(snapshot, "status"))
}

fn state(state: &str) -> maud::Markup {
    let mark = match state {
        "started" => Mark::Run,
        "failed" | "nonresponsive" => Mark::Ill,
        "created" | "uploaded" | "successful" => Mark::Done,
        _ if state.ends_with("ing") => Mark::Come,
        _ => Mark::None,
    };
    mark.with(&sentence(state))
}
