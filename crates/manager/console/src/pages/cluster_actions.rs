//! The buttons of the cluster page, and their handler.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use conclave_status::ClusterStatus;
use futures::future::join_all;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::json;

use super::actions::{Confirmation, redirect_or_error};
use super::cluster::is_drained;
use super::commands::render_command;
use crate::api::{ApiError, ApiRequest, resource_path};
use crate::form_data::FormData;
use crate::offer::Offer;
use crate::visitor::Visitor;

/// The page must stay quick while a node is frozen.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

struct Action {
    caption: &'static str,
    /// The ID of its dialog, which the name of a node completes.
    id: &'static str,
    explanation: &'static str,
    /// The message that reports its success, which the name of a node completes.
    done: &'static str,
    request: fn(&str) -> ApiRequest,
}

fn without_body(method: Method, path: &str) -> ApiRequest {
    (method, path.to_owned(), json!({}))
}

fn for_node(method: Method, node: &str, suffix: &str) -> ApiRequest {
    without_body(method, &(resource_path("cluster/nodes", node) + suffix))
}

const MAKE_ACTIVE: Action = Action {
    caption: "Make active",
    id: "active-",
    explanation: "Writes will pause briefly. No data is lost, and running executions continue.",
    done: "The active node is now ",
    request: |node| (Method::PATCH, "/cluster".into(), json!({"master": node})),
};
const DRAIN: Action = Action {
    caption: "Drain",
    id: "drain-",
    explanation: "The node will hand over its roles and executions, and take no new work. It can be stopped once it \
                  has no operations left.",
    done: "Drained ",
    request: |node| for_node(Method::PUT, node, "/drain"),
};
const UNDRAIN: Action = Action {
    caption: "Undrain",
    id: "undrain-",
    explanation: "The node will take work again.",
    done: "Undrained ",
    request: |node| for_node(Method::DELETE, node, "/drain"),
};
const RESTART: Action = Action {
    caption: "Restart",
    id: "restart-",
    explanation: "The node will hand over its roles and executions, restart, and take work again.",
    done: "Began to restart ",
    request: |node| for_node(Method::POST, node, "/restart"),
};
const REMOVE: Action = Action {
    caption: "Remove",
    id: "",
    explanation: "The node's manager will stop, and the cluster will lose one replica. It can rejoin only as a new \
        node.",
    done: "Removed",
    request: |node| for_node(Method::DELETE, node, ""),
};
const ROLLING_RESTART: Action = Action {
    caption: "Rolling restart",
    id: "restart",
    explanation: "The nodes will restart one at a time, with the active node last. Writes will pause briefly, and \
                  executions continue.",
    done: "The rolling restart has begun",
    request: |_| without_body(Method::POST, "/cluster/restart"),
};
const ENTER_MAINTENANCE: Action = Action {
    caption: "Enter maintenance mode",
    id: "maintenance-activate",
    explanation: "No workflows will start. Once the running executions have ended, the manager will reject most \
                  requests.",
    done: "Maintenance mode was requested",
    request: |_| without_body(Method::POST, "/maintenance/activate"),
};
const END_MAINTENANCE: Action = Action {
    caption: "End maintenance mode",
    id: "maintenance-deactivate",
    explanation: "The manager will accept all requests again.",
    done: "Maintenance mode has ended",
    request: |_| without_body(Method::POST, "/maintenance/deactivate"),
};
const ACTIONS: [Action; 8] = [
    MAKE_ACTIVE,
    DRAIN,
    UNDRAIN,
    RESTART,
    REMOVE,
    ROLLING_RESTART,
    ENTER_MAINTENANCE,
    END_MAINTENANCE,
];

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let result = match ACTIONS
        .into_iter()
        .find(|action| action.caption == fields.get("action"))
    {
        Some(action) => visitor.api.execute((action.request)(fields.get("of"))).await,
        None => Err(ApiError::new(StatusCode::BAD_REQUEST, "Unknown action.")),
    };
    redirect_or_error(&visitor, result.map(|()| visitor.page_url("/cluster"))).await
}

/// The buttons of the page, each with the name of its node. Those of the whole cluster have an empty name.
#[derive(Default)]
pub(super) struct ClusterActions(Vec<(String, Markup)>);

impl ClusterActions {
    pub(super) fn of(&self, node: &str) -> Markup {
        html! { @for (_, button) in self.0.iter().filter(|(name, _)| name == node) { (button) } }
    }
}

pub(super) struct PageState<'a> {
    pub(super) status: &'a ClusterStatus,
    pub(super) is_in_maintenance: bool,
    /// The write pause of the last switchover.
    pub(super) last_pause: Option<&'a str>,
}

impl PageState<'_> {
    /// Returns the actions that would change something.
    fn relevant_actions(&self) -> Vec<(&str, Action)> {
        let maintenance = if self.is_in_maintenance {
            END_MAINTENANCE
        } else {
            ENTER_MAINTENANCE
        };
        let mut actions = vec![("", ROLLING_RESTART), ("", maintenance)];
        let has_peers = self.status.nodes.len() > 1;
        for node in &self.status.nodes {
            let is_active = self.status.leader.as_ref().is_some_and(|leader| leader.id == node.id);
            let is_running = node.report.is_some();
            let candidates = [
                (MAKE_ACTIVE, is_running && !is_active),
                (DRAIN, is_running && has_peers && !is_drained(node)),
                (UNDRAIN, is_drained(node)),
                (RESTART, is_running && has_peers),
                (REMOVE, has_peers),
            ];
            let relevant = candidates.into_iter().filter(|(_, is_relevant)| *is_relevant);
            actions.extend(relevant.map(|(action, _)| (node.name.as_str(), action)));
        }
        actions
    }

    pub(super) async fn check_actions(&self, visitor: &Visitor) -> ClusterActions {
        let mut buttons = Vec::new();
        for (node, action) in self.relevant_actions() {
            buttons.push(async move {
                let offer = Offer::check_within(visitor, (action.request)(node), CHECK_TIMEOUT).await;
                (node.to_owned(), self.render(visitor, &action, node, &offer))
            });
        }
        ClusterActions(join_all(buttons).await)
    }

    fn render(&self, visitor: &Visitor, action: &Action, node: &str, offer: &Offer) -> Markup {
        let Action {
            caption,
            explanation,
            done,
            ..
        } = *action;
        if caption == REMOVE.caption {
            return Confirmation {
                caption,
                target: node,
                name: node,
                warning: explanation,
                done,
                offer,
            }
            .render(visitor);
        }
        let id = format!("{}{node}", action.id);
        offer.render(caption, || html! {
            button type="button" popovertarget=(id) { (caption) }
            form.sure id=(id) popover method="post" {
                h2 { (caption) @if !node.is_empty() { ": " (node) } }
                p { (explanation) }
                @if caption == MAKE_ACTIVE.caption {
                    @if let Some(pause) = self.last_pause { p { "The last switchover paused them for " (pause) "." } }
                    // The script highlights the current step.
                    ol.steps {
                        li { "Stop writes and wait for " (node) " to catch up" }
                        li { "Promote " (node) " to primary and reconnect the standbys" }
                    }
                }
                input type="hidden" name="of" value=(node);
                (render_command(visitor, &offer.request))
                div.row {
                    button.main name="action" value=(caption) data-result={(done) (node) "."} { (caption) }
                    button type="button" popovertarget=(id) popovertargetaction="hide" { "Cancel" }
                }
            }
        })
    }
}
