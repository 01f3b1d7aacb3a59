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
        "every node is a manager, a broker and a database: add one with `conclave cluster join`, or remove one \
         with `cfy cluster remove`",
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
        "only the manager writes this: use `cfy deployments update` or a deployment modification to change a \
         deployment",
    ),
    (
        &[
            "PUT blueprints/*/archive",
            "PATCH log-bundles/*",
            "PUT log-bundles/*/archive",
            "PATCH tasks_graphs/*",
            "DELETE operations/*",
        ],
        "the manager maintains this automatically",
    ),
    (
        &["POST deployment-updates", "POST audit"],
        "history cannot be written directly; use `cfy snapshots restore` to import another manager's data",
    ),
    (
        &["GET user-tokens/*"],
        "another user's token cannot be retrieved; create your own with `cfy tokens create`",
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
        "`GET config` lists the settings that can be changed; the others are in each node's configuration file",
    ),
    (
        &["GET monitoring-auth"],
        "no authentication proxy is needed: `metrics/query` and `metrics/api/v1` accept a user's credentials directly",
    ),
    (&["POST contacts"], "Conclave needs no registration"),
];

fn explained(method: &Method, uri: &Uri) -> Option<ApiError> {
    let asked = format!("{method} {}", uri.path().strip_prefix("/api/")?.split_once('/')?.1);
    let fits = |route: &&str| {
        let (parts, given) = (route.split('/'), asked.split('/'));
        parts.clone().count() == given.clone().count()
            && parts.zip(given).all(|(part, given)| part == "*" || part == given)
    };
    let (_, instead) = UNSERVED.iter().find(|(routes, _)| routes.iter().any(fits))?;
    Some(not_allowed(format!("{asked} is not supported: {instead}")))
}

fn not_allowed(message: String) -> ApiError {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed_error", message)
}

pub(crate) fn unknown_path(method: &Method, uri: &Uri) -> ApiError {
    explained(method, uri).unwrap_or_else(|| ApiError::not_found(format!("there is no {} here", uri.path())))
}

pub(crate) async fn wrong_method(method: Method, uri: Uri) -> ApiError {
    explained(&method, &uri).unwrap_or_else(|| not_allowed(format!("{} does not support this method", uri.path())))
}
