//! What Cloudify's API has and this one has not, with what to do instead (docs/decisions/0058-routes-that-are-not-served.md).

use axum::http::{Method, StatusCode, Uri};

use crate::error::ApiError;

/// Routes, with `*` for a name.
const UNSERVED: [(&[&str], &str); 9] = [
    (
        &[
            "POST managers",
            "PUT managers/*",
            "POST brokers",
            "PUT brokers/*",
            "DELETE brokers/*",
        ],
        "every node is a manager, a broker and a database: `conclave cluster join` adds one, `cfy cluster remove` takes one out",
    ),
    (
        &[
            "POST nodes",
            "PATCH nodes/*/*",
            "DELETE nodes/*/*",
            "POST node-instances",
            "DELETE node-instances/*",
            "POST operations",
            "PUT deployment-updates/*",
            "PATCH deployment-updates/*",
        ],
        "the manager writes this itself, whole or not at all: `cfy deployments update` and deployment modifications change a deployment",
    ),
    (
        &[
            "PUT blueprints/*/archive",
            "PATCH log-bundles/*",
            "PUT log-bundles/*/archive",
            "PATCH tasks_graphs/*",
            "DELETE operations/*",
        ],
        "the manager keeps this up to date itself",
    ),
    (
        &["POST deployment-updates", "POST audit"],
        "history is written as it happens; `cfy snapshots restore` brings another manager's data",
    ),
    (
        &["GET user-tokens/*"],
        "nobody gets a token of another user; `cfy tokens create` makes one's own",
    ),
    (
        &[
            "PATCH blueprints/*/set-global",
            "PATCH plugins/*/set-global",
            "PATCH secrets/*/set-global",
        ],
        "`set-visibility` takes `global`",
    ),
    (
        &["GET rest/config"],
        "`GET config` has what can be set; the rest is in each node's file",
    ),
    (
        &["GET monitoring-auth"],
        "no proxy has to ask: `metrics/query` and `metrics/api/v1` take a user's credentials themselves",
    ),
    (&["POST contacts"], "there is nobody to register with, and no need to"),
];

fn explained(method: &Method, uri: &Uri) -> Option<ApiError> {
    let asked = format!("{method} {}", uri.path().strip_prefix("/api/")?.split_once('/')?.1);
    let fits = |route: &&str| {
        let (parts, given) = (route.split('/'), asked.split('/'));
        parts.clone().count() == given.clone().count()
            && parts.zip(given).all(|(part, given)| part == "*" || part == given)
    };
    let (_, instead) = UNSERVED.iter().find(|(routes, _)| routes.iter().any(fits))?;
    Some(not_allowed(format!("{asked} is not served: {instead}")))
}

fn not_allowed(message: String) -> ApiError {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed_error", message)
}

pub(crate) fn unknown_path(method: &Method, uri: &Uri) -> ApiError {
    explained(method, uri).unwrap_or_else(|| ApiError::not_found(format!("there is no {} here", uri.path())))
}

pub(crate) async fn wrong_method(method: Method, uri: Uri) -> ApiError {
    explained(&method, &uri).unwrap_or_else(|| not_allowed(format!("{} does not take this method", uri.path())))
}
