//! The route table. Each route declares its access requirement, which is checked before the handler runs. Only routes
//! in this table are served.

use std::sync::Arc;

use axum::Router;
use axum::body::{Bytes, HttpBody as _};
use axum::extract::{DefaultBodyLimit, RawPathParams, Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use conclave_auth::Permission;
use conclave_model::{ErrorCode, parse_bool};
use conclave_runtime::Payer;
use conclave_services::{Result, Session};
use conclave_store::{check_only, request_transaction};
use futures::future::BoxFuture;
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument;

use crate::admission::Writer;
use crate::audit::PendingAuditRecord;
use crate::audit_access::{DeniedBody, RequestHead, is_denial, record_denial, record_secret_reads};
use crate::audit_fields::{ActionVariant, Audit};
use crate::authentication::authenticate;
use crate::error::Rejection;
use crate::input::{Incoming, Input, query_pairs};
use crate::openapi::OperationDescription;
use crate::reply::{Rendering, Reply};
use crate::request_memory::{read_body, serve_read};
use crate::retry::retry_rolled_back;
use crate::stale_reads::{Confirmation, withhold_stale};
use crate::state::RestState;
use crate::{idempotency, install_links};

/// Declares routes. The doc comment of each one is its description in the OpenAPI document.
///
/// ```text
/// /// Creates a site.
/// PUT "/sites/{name}", SiteCreate => Session::site_create(name: Path, request: Body)
///     .audited("create site", "location");
/// ```
///
/// The handler receives the session or, on an open route, the state. Then come any fixed arguments in square brackets,
/// and then one argument from each source (see `input`). The methods at the end are those of [`Route`]. A route
/// with another method than GET compiles only if it names its action for the audit log, or is `read_only`.
macro_rules! routes {
    ($($(#[doc = $doc:literal])+ $method:ident $path:literal, $access:expr =>
        $($handler:ident)::+ $(<$model:ty>)? $([$($fixed:expr),+])? ($($argument:ident: $source:ident),*)
        $(.$option:ident($($value:expr),*))*;
    )*) => {
        vec![$($crate::Route::new(
            axum::http::Method::$method,
            $path,
            {
                const _: () = assert!(
                    $crate::audit_fields::names_its_action(stringify!($method), &[$(stringify!($option)),*]),
                    "{}",
                    concat!(stringify!($method), " ", $path, " needs `.audited(ACTION, FIELDS)` or `.read_only()`")
                );
                #[allow(unused_imports, reason = "some routes name no permission")]
                use conclave_auth::Permission::*;
                $access.into()
            },
            concat!($($doc),+),
            |context, ($($crate::input::$source($argument),)*)| async move {
                $($handler)::+ $(::<$model>)? (&context, $($($fixed,)+)? $($argument),*).await
            },
        )$(.$option($($value),*))*),*]
    };
}

/// The access requirement of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// No authentication is required.
    Open,
    /// Any authenticated user.
    Login,
    /// A permission, checked in the request's tenant if there is one.
    Permission(Permission),
    /// A permission that the handler checks itself, because the decision depends on more than the request's tenant. The
    /// second field describes what it depends on.
    Handler(Permission, &'static str),
}

impl From<Permission> for Access {
    fn from(permission: Permission) -> Self {
        Self::Permission(permission)
    }
}

/// Default limit for the size of a request body.
const BODY_BYTES_MAX: usize = 2 << 20;

type Handler = Box<dyn Fn(Incoming) -> BoxFuture<'static, Result<Response>> + Send + Sync>;

/// An entry in the route table.
pub struct Route {
    /// The HTTP method. GET also covers HEAD.
    pub method: Method,
    /// The path after the version prefix, with parameters in braces.
    pub path: &'static str,
    pub access: Access,
    /// Whether the request runs in one transaction and continues after its client disconnects. This is the default for
    /// every method that can write.
    pub is_atomic: bool,
    pub accepts_idempotency_key: bool,
    pub audit: Audit,
    /// The action in the audit log, such as `remove member`. A route that only reads has none.
    pub action: Option<&'static str>,
    pub action_variants: &'static [ActionVariant],
    pub confirmation: Confirmation,
    pub(crate) is_checkable: bool,
    pub(crate) description: &'static str,
    /// The status of a successful response that has a body.
    pub(crate) status: StatusCode,
    /// Other statuses that are not errors.
    pub(crate) other_statuses: &'static [u16],
    /// The errors that the route can have in addition to those of all routes.
    pub(crate) errors: &'static [ErrorCode],
    pub(crate) body_limit: usize,
    pub(crate) describe: fn(&mut OperationDescription<'_>),
    is_expensive: bool,
    is_retried: bool,
    is_file: bool,
    is_list: bool,
    precondition: fn(&Session) -> Result<()>,
    handle: Handler,
}

impl Route {
    pub(crate) fn new<C: Input + Sync, I: Input, R: Reply, F: Future<Output = Result<R>> + Send + 'static>(
        method: Method,
        path: &'static str,
        access: Access,
        description: &'static str,
        handler: fn(C, I) -> F,
    ) -> Self {
        let handle = move |mut request: Incoming| -> BoxFuture<'static, _> {
            Box::pin(async move {
                let context = C::extract(&mut request).await?;
                let input = I::extract(&mut request).await?;
                request.reject_remainder().await?;
                let include = request.query.into_iter().rfind(|(name, _)| name == "_include");
                let reply = handler(context, input).await?;
                let has_written = request.route.confirmation == Confirmation::Rejections;
                match reply.render(include.as_ref().map(|(_, fields)| fields.as_str()))? {
                    Rendering::Complete(response) => Ok(response),
                    Rendering::Objects(objects) => objects.respond(request.session.as_ref(), has_written).await,
                }
            })
        };
        Self {
            is_atomic: !method.is_safe(),
            accepts_idempotency_key: false,
            audit: Audit::Exempt,
            action: None,
            action_variants: &[],
            confirmation: match access {
                Access::Open => Confirmation::Never,
                _ if method.is_safe() => Confirmation::AllResponses,
                _ => Confirmation::Rejections,
            },
            method,
            path,
            access,
            description: description.trim(),
            status: StatusCode::OK,
            other_statuses: &[],
            errors: &[],
            body_limit: BODY_BYTES_MAX,
            describe: |operation| {
                I::describe(operation);
                R::describe(operation);
            },
            is_checkable: false,
            is_expensive: false,
            is_retried: true,
            is_file: I::IS_FILE,
            is_list: I::IS_LIST,
            precondition: |_| Ok(()),
            handle: Box::new(handle),
        }
    }

    /// Declares the action that the audit log shows, and the fields of the body and the query that it records,
    /// separated by spaces. `name:keys` records only the keys of a value, and `name:hidden` only that it was given.
    pub(crate) fn audited(self, action: &'static str, fields: &'static str) -> Self {
        Self {
            audit: Audit::Fields(fields),
            ..self.audited_if_denied(action)
        }
    }

    /// Like [`Self::audited`], but the requests of executions get an entry only if they are denied.
    pub(crate) fn audited_for_users(self, action: &'static str, fields: &'static str) -> Self {
        Self {
            audit: Audit::FieldsOfUsers(fields),
            ..self.audited_if_denied(action)
        }
    }

    /// Declares the action of a route that changes nothing that users own.
    pub(crate) fn audited_if_denied(self, action: &'static str) -> Self {
        Self {
            action: Some(action),
            ..self
        }
    }

    /// Declares the more exact actions of a route whose fields say what it does.
    pub(crate) fn actions(self, action_variants: &'static [ActionVariant]) -> Self {
        Self {
            action_variants,
            ..self
        }
    }

    /// Responds with 201 instead of 200.
    pub(crate) fn created(self) -> Self {
        Self {
            status: StatusCode::CREATED,
            ..self
        }
    }

    pub(crate) fn or_status(self, other_statuses: &'static [u16]) -> Self {
        Self { other_statuses, ..self }
    }

    pub(crate) fn errors(self, errors: &'static [ErrorCode]) -> Self {
        Self { errors, ..self }
    }

    pub(crate) fn body_limit(self, body_limit: usize) -> Self {
        Self { body_limit, ..self }
    }

    /// Limits how many such requests a user can run concurrently, because their cost grows with the size of a
    /// blueprint or an archive.
    pub(crate) fn expensive(self) -> Self {
        Self {
            is_expensive: true,
            ..self
        }
    }

    /// Lets the console run the handler for its checks alone. The handler must keep the rules of [`check_only`].
    pub(crate) fn checkable(self) -> Self {
        Self {
            is_checkable: true,
            ..self
        }
    }

    /// Keeps the responses of a list out of the cache.
    pub(crate) fn uncached(self) -> Self {
        Self { is_list: false, ..self }
    }

    /// Adds a check that runs after the permission check and before the body is read.
    pub(crate) fn precondition(self, precondition: fn(&Session) -> Result<()>) -> Self {
        Self { precondition, ..self }
    }

    /// Runs the handler without a request transaction. It must write in at most one step.
    pub(crate) fn without_transaction(self) -> Self {
        Self {
            is_atomic: false,
            ..self
        }
    }

    /// Declares that the route only reads, although its method could write.
    pub(crate) fn read_only(self) -> Self {
        let confirmation = match self.confirmation {
            Confirmation::Rejections => Confirmation::AllResponses,
            unchanged => unchanged,
        };
        Self {
            confirmation,
            ..self.without_transaction()
        }
    }

    /// Declares that the route reports health, so it responds without confirming the primary.
    pub(crate) fn reports_health(self) -> Self {
        Self {
            confirmation: Confirmation::Never,
            ..self
        }
    }

    /// Responds with 503 after a failover instead of running the handler again, because it has external effects.
    pub(crate) fn without_retry(self) -> Self {
        Self {
            is_retried: false,
            ..self
        }
    }

    /// Accepts the `Idempotency-Key` header. The response is stored unencrypted, so it must not contain credentials.
    pub(crate) fn idempotent(self) -> Self {
        Self {
            accepts_idempotency_key: true,
            ..self
        }
    }

    pub(crate) async fn try_call(&self, request: Incoming) -> Result<Response> {
        let mut response = (self.handle)(request).await?;
        if response.status() == StatusCode::OK {
            *response.status_mut() = self.status;
        }
        Ok(response)
    }

    async fn call(&self, request: Incoming) -> Response {
        let result = self.call_audited(request, None).await;
        result.map_err(Rejection).into_response()
    }

    /// Calls the handler. The changes of an atomic route commit together with the audit record.
    async fn call_audited(&self, request: Incoming, audit_record: Option<PendingAuditRecord>) -> Result<Response> {
        if !self.is_atomic {
            return self.try_call(request).await;
        }
        let state = Arc::clone(&request.state);
        let work = async {
            let response = match self.accepts_idempotency_key {
                true => idempotency::call_once(request).await?,
                false => self.try_call(request).await?,
            };
            match audit_record {
                Some(record) => Ok(record.write_with_changes(&state.store, response).await?),
                None => Ok(response),
            }
        };
        request_transaction::run(Box::pin(work)).await
    }
}

pub(crate) fn into_router(routes: &'static [Route]) -> Router<RestState> {
    routes.iter().fold(Router::new(), |router, route| {
        let filter = MethodFilter::try_from(route.method.clone()).unwrap_or(MethodFilter::GET);
        let handler = move |State(state), path, request| serve(route, state, path, request);
        router.route(
            route.path,
            on(filter, handler).route_layer(DefaultBodyLimit::max(route.body_limit)),
        )
    })
}

/// The common entry point for all requests.
async fn serve(route: &'static Route, state: RestState, path: RawPathParams, request: Request) -> Response {
    // The request itself is checked again, so the result of a check may be stale.
    let confirmation = match request.extensions().get::<check_only::Requested>() {
        Some(_) => Confirmation::Never,
        None => route.confirmation,
    };
    let respond = async {
        let (parts, body) = request.into_parts();
        let head = RequestHead::of(&parts);
        let path: Vec<(String, String)> = path.iter().map(|(name, value)| (name.into(), value.into())).collect();
        let request = Incoming {
            state: Arc::clone(&state),
            route,
            path: path.iter().cloned().collect(),
            query: query_pairs(parts.uri.query()),
            parts,
            body,
            session: None,
        };
        if request.parts.extensions.get::<check_only::Requested>().is_some() {
            return Box::pin(crate::check::check(request)).await;
        }
        let response = authenticate_and_serve(&state, &head, request).await;
        Box::pin(record_denial(&state, route, &head, &path, response)).await
    };
    withhold_stale(state.cluster.as_ref(), confirmation, Box::pin(respond)).await
}

async fn authenticate_and_serve(state: &RestState, head: &RequestHead, mut request: Incoming) -> Response {
    let route = request.route;
    // Write requests are always authenticated here, even if the handler checks the permission.
    let handler_authenticates = matches!(route.access, Access::Handler(..)) && route.method.is_safe();
    if route.access == Access::Open || handler_authenticates {
        return route.call(request).await;
    }
    let session = match authenticate(&request.parts, state, route.access).await {
        Ok(session) => session,
        Err(error) => {
            let mut response = Rejection(error).into_response();
            if is_denial(response.status())
                && route.audit != Audit::Exempt
                && let Some(body) = DeniedBody::read(request.body).await
            {
                response.extensions_mut().insert(body);
            }
            return response;
        }
    };
    request.session = Some(session.clone());
    let serve = Box::pin(serve_authenticated(state, &session, request));
    // A write can read much that it does not keep, and must not fail after it has committed.
    let response = if route.confirmation == Confirmation::AllResponses {
        let reservation = state.memory.reserve(Payer::User(session.principal.user.id));
        serve_read(reservation, serve).await
    } else {
        serve.await.map_err(Rejection).into_response()
    };
    // An export lists its secrets in its own entry. The message of a rejection can quote a value too.
    let is_export = route.method.is_safe() && route.audit != Audit::Exempt;
    if !session.revealed.is_empty() && !is_export && !response.status().is_server_error() {
        Box::pin(record_secret_reads(state, route, head, &session)).await;
    }
    response
}

async fn serve_authenticated(state: &RestState, session: &Session, request: Incoming) -> Result<Response> {
    let route = request.route;
    // Evaluated functions depend on more than the database and can contain secrets, so those responses are not cached.
    let is_evaluated =
        |(name, value): &(String, String)| name == "_evaluate_functions" && parse_bool(value) == Some(true);
    let is_list = route.is_list && request.parts.method == Method::GET;
    // A list that the console reads inside a transaction can contain uncommitted rows.
    let response = if is_list && !request.query.iter().any(is_evaluated) && !request_transaction::is_active() {
        state
            .list_cache
            .get(request.parts.uri.clone(), session, route.call(request))
            .await
    } else {
        serve_uncached(state, session, request).await?
    };
    install_links::fill_tokens(state, &session.principal, response).await
}

async fn serve_uncached(state: &RestState, session: &Session, request: Incoming) -> Result<Response> {
    let route = request.route;
    let user = session.principal.user.id;
    let permit = match route.is_expensive {
        true => Some(state.admission.acquire(user, route.path).await?),
        false => None,
    };
    let respond = Box::pin(serve_admitted(session.clone(), request, permit));
    // The requests of a console form stay in the task that owns their common transaction.
    if !route.is_atomic || request_transaction::is_active() {
        return Ok(respond.await);
    }
    // The server drops this future when the client disconnects, but the task continues.
    let task = state.tasks.spawn("write request", respond.in_current_span());
    Ok(task.join().await?)
}

async fn serve_admitted(session: Session, mut request: Incoming, permit: Option<OwnedSemaphorePermit>) -> Response {
    let state = Arc::clone(&request.state);
    let route = request.route;
    let user = session.principal.user.id;
    let mut audit_record = PendingAuditRecord::for_request(&request, &session);
    let respond = async {
        (route.precondition)(&session)?;
        // An upload spends most of its time without a connection, and its body cannot be read twice.
        if route.is_file {
            return route.call_audited(request, audit_record.clone()).await;
        }
        let mut bytes = Bytes::new();
        let reservation = state.memory.reserve(Payer::User(user));
        if !request.body.is_end_stream() {
            let body = std::mem::take(&mut request.body);
            bytes = read_body(&reservation, body, route.body_limit).await?;
            if let Some(record) = &mut audit_record {
                record.add_body(&bytes);
            }
        }
        // A console form may already have a connection.
        let mut _write_permit = None;
        if route.is_atomic && !request_transaction::holds_connection() {
            let is_execution = session.principal.execution.is_some();
            _write_permit = Some(state.admission.acquire_write(Writer { user, is_execution }).await?);
        }
        let audit_record = &audit_record;
        let mut first_session = request.session.take();
        let mut attempt = move || {
            let mut request = request.with_body(bytes.clone());
            request.session = first_session.take();
            let mut audit_record = audit_record.clone();
            async move {
                // A snapshot restore may have interrupted the earlier attempt, or the user may have lost a role.
                if request.session.is_none() {
                    let session = authenticate(&request.parts, &request.state, route.access).await?;
                    (route.precondition)(&session)?;
                    audit_record.iter_mut().for_each(|record| record.follow(&session));
                    request.session = Some(session);
                }
                route.call_audited(request, audit_record).await
            }
        };
        match route.is_atomic && route.is_retried {
            true => retry_rolled_back(attempt).await,
            false => attempt().await,
        }
    };
    let response = respond.await.map_err(Rejection).into_response();
    drop(permit);
    match audit_record {
        Some(audit_record) => audit_record.write(&state.audit, response).await,
        None => response,
    }
}
