//! The table of routes: what each asks of its caller is asked before its handler begins. Nothing is served that is not in it.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use conclave_store::Resource;
use futures::future::BoxFuture;

use crate::audit::Pending;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::flag;
use crate::shape::{Content, Kind, Shape};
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
    pub(crate) shape: Shape,
}

/// A route's handler, whatever it takes.
type Handle = Box<dyn Fn(Request, RestState) -> BoxFuture<'static, Response> + Send + Sync>;

struct Served {
    route: Route,
    filter: MethodFilter,
    handle: Handle,
    bytes_max: Option<usize>,
}

/// Routes with their handlers. What is said of a request's shape is about the route that was added last.
#[derive(Default)]
pub(crate) struct Routes(Vec<Served>);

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
        let shape = Shape::default();
        self.0.push(Served {
            route: Route {
                method,
                path,
                access,
                shape,
            },
            filter,
            handle: Box::new(move |request, state| Box::pin(handler.clone().call(request, state))),
            bytes_max: None,
        });
        self
    }

    fn shaped(mut self, change: impl FnOnce(&mut Shape)) -> Self {
        if let Some(served) = self.0.last_mut() {
            change(&mut served.route.shape);
        }
        self
    }

    /// Its body may have these fields.
    pub(crate) fn takes(self, kind: Kind, names: &[&'static str]) -> Self {
        self.shaped(|shape| shape.fields.extend(names.iter().map(|name| (*name, kind))))
    }

    /// Its body is not just these fields.
    pub(crate) fn content(self, content: Content) -> Self {
        self.shaped(|shape| shape.content = content)
    }

    /// It changes something, and its query may have these parameters.
    pub(crate) fn query(self, names: &'static [&'static str]) -> Self {
        self.shaped(|shape| shape.query = names)
    }

    /// Its query chooses among these objects, as that of a list does.
    pub(crate) fn lists(self, resource: Resource) -> Self {
        self.shaped(|shape| shape.list = Some(resource))
    }

    /// The same, and it answers with what they hold.
    pub(crate) fn lists_parts_of(self, resource: Resource) -> Self {
        self.lists(resource).shaped(|shape| shape.of_parts = true)
    }

    /// Lets the bodies of all routes so far have so many bytes.
    pub(crate) fn bodies_up_to(mut self, bytes: usize) -> Self {
        self.0.iter_mut().for_each(|served| served.bytes_max = Some(bytes));
        self
    }

    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    pub(crate) fn into_router(self) -> Router<RestState> {
        self.0.into_iter().map(Arc::new).fold(Router::new(), |router, served| {
            let (path, filter, bytes_max) = (served.route.path, served.filter, served.bytes_max);
            let guarded = on(filter, move |State(state), request| serve(served, state, request));
            match bytes_max {
                Some(bytes) => router.route(path, guarded.route_layer(DefaultBodyLimit::max(bytes))),
                None => router.route(path, guarded),
            }
        })
    }

    pub(crate) fn into_table(self) -> Vec<Route> {
        self.0.into_iter().map(|served| served.route).collect()
    }
}

/// What every request goes through.
async fn serve(served: Arc<Served>, state: RestState, request: Request) -> Result<Response, ApiError> {
    let Served { route, handle, .. } = &*served;
    let (path, access) = (route.path, route.access);
    // Whoever changes something is known before, also where the handler asks what he may.
    let handler_asks = matches!(access, Access::Handler(..)) && request.method().is_safe();
    if access == Access::Open || handler_asks {
        return Ok(handle(request, state).await);
    }
    let (mut parts, body) = request.into_parts();
    let caller = Caller::admit(&parts, &state, access).await?;
    route.shape.check_query(&parts.method, parts.uri.query())?;
    // Functions read more than the record, and secrets are not kept.
    if route.shape.list.is_some() && parts.method == Method::GET && !flag(parts.uri.query(), "_evaluate_functions") {
        let uri = parts.uri.clone();
        parts.extensions.insert(caller.clone());
        let read = handle(Request::from_parts(parts, body), Arc::clone(&state));
        return Ok(state.pages.get(uri, caller, read).await);
    }
    let turn = state
        .admission
        .enter(caller.principal.user.id, &parts.method, path)
        .await?;
    let record = Pending::of(&parts, path, access, &caller);
    parts.extensions.insert(caller);
    let store = state.store.clone();
    let response = match route.shape.check_body(Request::from_parts(parts, body)).await {
        Ok(request) => handle(request, state).await,
        Err(refused) => refused.into_response(),
    };
    drop(turn);
    Ok(match record {
        Some(record) => record.keep(&store, response).await,
        None => response,
    })
}
