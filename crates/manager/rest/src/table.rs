//! The table of routes: what each asks of its caller is asked before its handler begins. Nothing is served that is not in it.

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use futures::future::BoxFuture;

use crate::audit::Pending;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::state::RestState;

/// What a route asks of its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Nothing.
    Open,
    /// A login.
    Login,
    /// A permission, in the tenant of the request if it has one.
    Permission(&'static str),
    /// A permission that the handler asks for, because more than the request's tenant decides: what does, in words.
    Handler(&'static str, &'static str),
}

impl From<&'static str> for Access {
    fn from(permission: &'static str) -> Self {
        Self::Permission(permission)
    }
}

/// A line of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// GET stands for HEAD too.
    pub method: Method,
    /// Below the version, with names in braces.
    pub path: &'static str,
    /// Of its caller.
    pub access: Access,
}

/// Routes with their handlers.
#[derive(Default)]
pub(crate) struct Routes {
    router: Router<RestState>,
    table: Vec<Route>,
}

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
        let guarded = move |State(state): State<RestState>, request: Request| {
            let handle: Handle = Box::new(|request, state| Box::pin(handler.call(request, state)));
            serve(path, access, handle, state, request)
        };
        self.router = self.router.route(path, on(filter, guarded));
        self.table.push(Route { method, path, access });
        self
    }

    /// Lets the bodies of these routes have so many bytes.
    pub(crate) fn bodies_up_to(self, bytes: usize) -> Self {
        Self {
            router: self.router.layer(DefaultBodyLimit::max(bytes)),
            ..self
        }
    }

    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.table.extend(other.table);
        Self {
            router: self.router.merge(other.router),
            ..self
        }
    }

    pub(crate) fn into_router(self) -> Router<RestState> {
        self.router
    }

    pub(crate) fn into_table(self) -> Vec<Route> {
        self.table
    }
}

/// A route's handler, whatever it takes.
type Handle = Box<dyn FnOnce(Request, RestState) -> BoxFuture<'static, Response> + Send>;

/// What every request goes through.
async fn serve(
    path: &'static str,
    access: Access,
    handle: Handle,
    state: RestState,
    request: Request,
) -> Result<Response, ApiError> {
    // Whoever changes something is known before, also where the handler asks what he may.
    let handler_asks = matches!(access, Access::Handler(..)) && request.method().is_safe();
    if access == Access::Open || handler_asks {
        return Ok(handle(request, state).await);
    }
    let (mut parts, body) = request.into_parts();
    let caller = Caller::admit(&parts, &state, access).await?;
    crate::parameters::check(&parts.method, path, parts.uri.query())?;
    let turn = state
        .admission
        .enter(caller.principal.user.id, &parts.method, path)
        .await?;
    let record = Pending::of(&parts, path, access, &caller);
    parts.extensions.insert(caller);
    let store = state.store.clone();
    let response = handle(Request::from_parts(parts, body), state).await;
    drop(turn);
    Ok(match record {
        Some(record) => record.keep(&store, response).await,
        None => response,
    })
}
