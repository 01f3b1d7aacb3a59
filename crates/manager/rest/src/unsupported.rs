//! Cloudify routes that Conclave does not support, with the alternative for each
//! (docs/development/decisions/0058-do-not-serve-the-routes-of-cloudifys-internal-workers.md).

use axum::http::{Method, Uri};
use conclave_model::ErrorCode;
use conclave_services::Error;

use crate::error::Rejection;

/// Unsupported routes and their explanations. `*` matches one path segment.
const UNSUPPORTED_ROUTES: [(&[&str], &str); 9] = [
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

fn unsupported_route_error(method: &Method, uri: &Uri) -> Option<Error> {
    let requested = format!("{method} {}", uri.path().strip_prefix("/api/")?.split_once('/')?.1);
    let is_match = |route: &&str| {
        let parts = route.split('/');
        let actual = requested.split('/');
        parts.clone().count() == actual.clone().count()
            && parts.zip(actual).all(|(part, actual)| part == "*" || part == actual)
    };
    let (_, alternative) = UNSUPPORTED_ROUTES
        .iter()
        .find(|(routes, _)| routes.iter().any(is_match))?;
    Some(not_allowed(format!("{requested} is not supported: {alternative}")))
}

fn not_allowed(message: String) -> Error {
    Error::new(ErrorCode::MethodNotAllowed, message)
}

pub(crate) fn unknown_path(method: &Method, uri: &Uri) -> Error {
    unsupported_route_error(method, uri).unwrap_or_else(|| Error::not_found(format!("there is no {} here", uri.path())))
}

pub(crate) async fn wrong_method(method: Method, uri: Uri) -> Rejection {
    let error = unsupported_route_error(&method, &uri);
    Rejection(error.unwrap_or_else(|| not_allowed(format!("{} does not support this method", uri.path()))))
}
