//! The route table. Each route declares its access requirement, which is checked before the handler runs. Only routes
//! in this table are served.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use conclave_store::Resource;
use futures::future::BoxFuture;

use crate::audit::PendingAuditRecord;
use crate::body_budget::Payer;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::install_links;
use crate::list::query_flag;
use crate::request_schema::{BodyKind, JsonKind, RequestSchema};
use crate::state::RestState;

/// The access requirement of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// No authentication is required.
    Open,
    /// Any authenticated user.
    Login,
    /// A permission, checked in the request's tenant if there is one.
    Permission(&'static str),
    /// A permission that the handler checks itself, because the decision depends on more than the request's tenant. The
    /// second field describes what it depends on.
    Handler(&'static str, &'static str),
}

impl From<&'static str> for Access {
    fn from(permission: &'static str) -> Self {
        Self::Permission(permission)
    }
}

/// An entry in the route table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The HTTP method. GET also covers HEAD.
    pub method: Method,
    /// The path after the version prefix, with parameters in braces.
    pub path: &'static str,
    pub access: Access,
    pub(crate) schema: RequestSchema,
}

/// A type-erased route handler.
type BoxedHandler = Box<dyn Fn(Request, RestState) -> BoxFuture<'static, Response> + Send + Sync>;

type Precondition = fn(&RestState, &Caller) -> Result<(), ApiError>;

/// Default limit for the size of a request body.
const BODY_BYTES_MAX: usize = 2 << 20;

struct RouteEntry {
    route: Route,
    filter: MethodFilter,
    handle: BoxedHandler,
    bytes_max: Option<usize>,
    /// Runs before the body is read.
    precondition: Option<Precondition>,
}

/// Builder for routes and their handlers. Methods that describe a request apply to the most recently added route.
#[derive(Default)]
pub(crate) struct Routes(Vec<RouteEntry>);

macro_rules! methods {
    ($($name:ident $method:ident),*) => {
        $(pub(crate) fn $name<T: 'static>(
            self,
            path: &'static str,
            access: impl Into<Access>,
            handler: impl Handler<T, RestState>,
        ) -> Self {
            self.add(MethodFilter::$method, Method::$method, path, access.into(), handler)
        })*
    };
}

impl Routes {
    methods!(get GET, put PUT, post POST, patch PATCH, delete DELETE);

    fn add<T: 'static>(
        mut self,
        filter: MethodFilter,
        method: Method,
        path: &'static str,
        access: Access,
        handler: impl Handler<T, RestState>,
    ) -> Self {
        let schema = RequestSchema::default();
        self.0.push(RouteEntry {
            route: Route {
                method,
                path,
                access,
                schema,
            },
            filter,
            handle: Box::new(move |request, state| Box::pin(handler.clone().call(request, state))),
            bytes_max: None,
            precondition: None,
        });
        self
    }

    fn update_schema(mut self, change: impl FnOnce(&mut RequestSchema)) -> Self {
        if let Some(entry) = self.0.last_mut() {
            change(&mut entry.route.schema);
        }
        self
    }

    /// Declares body fields of this kind.
    pub(crate) fn fields(self, kind: JsonKind, names: &[&'static str]) -> Self {
        self.update_schema(|schema| schema.fields.extend(names.iter().map(|name| (*name, kind))))
    }

    /// Declares that the body is something other than a JSON object with only the declared fields.
    pub(crate) fn body_kind(self, kind: BodyKind) -> Self {
        self.update_schema(|schema| schema.body_kind = kind)
    }

    /// Declares the query parameters of a write route.
    pub(crate) fn query(self, names: &'static [&'static str]) -> Self {
        self.update_schema(|schema| schema.query = names)
    }

    /// Declares that the query string filters objects of this resource, as in a list.
    pub(crate) fn lists(self, resource: Resource) -> Self {
        self.update_schema(|schema| schema.list = Some(resource))
    }

    /// Like `lists`, but the response contains items nested inside the objects.
    pub(crate) fn lists_nested(self, resource: Resource) -> Self {
        self.lists(resource)
            .update_schema(|schema| schema.lists_nested_items = true)
    }

    /// Sets the body size limit of all routes added so far.
    pub(crate) fn body_limit(mut self, bytes: usize) -> Self {
        self.0.iter_mut().for_each(|entry| entry.bytes_max = Some(bytes));
        self
    }

    /// Adds a check to all routes added so far. It runs after the permission check and before the body is read.
    pub(crate) fn with_precondition(mut self, precondition: Precondition) -> Self {
        self.0
            .iter_mut()
            .for_each(|entry| entry.precondition = Some(precondition));
        self
    }

    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    pub(crate) fn into_router(self) -> Router<RestState> {
        self.0.into_iter().map(Arc::new).fold(Router::new(), |router, entry| {
            let (path, filter, bytes_max) = (entry.route.path, entry.filter, entry.bytes_max);
            let guarded = on(filter, move |State(state), request| serve(entry, state, request));
            match bytes_max {
                Some(bytes) => router.route(path, guarded.route_layer(DefaultBodyLimit::max(bytes))),
                None => router.route(path, guarded),
            }
        })
    }

    pub(crate) fn into_table(self) -> Vec<Route> {
        self.0.into_iter().map(|entry| entry.route).collect()
    }
}

/// The common entry point for all requests.
async fn serve(entry: Arc<RouteEntry>, state: RestState, request: Request) -> Result<Response, ApiError> {
    let RouteEntry { route, handle, .. } = &*entry;
    let access = route.access;
    // Write requests are always authenticated here, even if the handler checks the permission.
    let handler_authorizes = matches!(access, Access::Handler(..)) && request.method().is_safe();
    if access == Access::Open || handler_authorizes {
        return Ok(handle(request, state).await);
    }
    let (parts, body) = request.into_parts();
    let caller = Caller::authenticate(&parts, &state, access).await?;
    let principal = caller.principal.clone();
    let response = serve_caller(&entry, Arc::clone(&state), caller, parts, body).await?;
    install_links::redact_tokens(&state, &principal, response).await
}

async fn serve_caller(
    entry: &RouteEntry,
    state: RestState,
    caller: Caller,
    mut parts: Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let RouteEntry { route, handle, .. } = entry;
    let (path, access) = (route.path, route.access);
    route.schema.check_query(&parts.method, parts.uri.query())?;
    // Evaluated functions depend on more than the database and can contain secrets, so those responses are not cached.
    if route.schema.list.is_some()
        && parts.method == Method::GET
        && !query_flag(parts.uri.query(), "_evaluate_functions")
    {
        let uri = parts.uri.clone();
        parts.extensions.insert(caller.clone());
        let read = handle(Request::from_parts(parts, body), Arc::clone(&state));
        return Ok(state.list_cache.get(uri, caller, read).await);
    }
    let permit = state
        .admission
        .acquire(caller.principal.user.id, &parts.method, path)
        .await?;
    let audit_record = PendingAuditRecord::for_request(&parts, path, access, &caller);
    let respond = async {
        entry
            .precondition
            .map_or(Ok(()), |precondition| precondition(&state, &caller))?;
        let (body, _charge) = if route.schema.body_kind == BodyKind::File || body.is_end_stream() {
            (body, None)
        } else {
            let (payer, limit) = (
                Payer::User(caller.principal.user.id),
                entry.bytes_max.unwrap_or(BODY_BYTES_MAX),
            );
            let (bytes, charge) = state.bodies.read(payer, body, limit).await?;
            (bytes.into(), Some(charge))
        };
        parts.extensions.insert(caller);
        let request = route.schema.check_body(Request::from_parts(parts, body)).await?;
        Ok::<_, ApiError>(handle(request, Arc::clone(&state)).await)
    };
    let response = respond.await.into_response();
    drop(permit);
    Ok(match audit_record {
        Some(audit_record) => audit_record.write(&state.store, response).await,
        None => response,
    })
}
