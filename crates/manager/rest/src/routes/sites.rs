//! Sites: places where deployments are.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_intake::check_id;
use conclave_store::{Location, NewSite, Resource, SiteChange};

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{listed, shown};
use crate::shape::Kind::Text;
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

const CHANGEABLE: [&str; 3] = ["location", "visibility", "new_name"];

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/sites", "site_list", list)
        .lists(Resource::SITES)
        .get("/sites/{name}", "site_get", one)
        .put("/sites/{name}", "site_create", create)
        .takes(Text, &["location", "visibility"])
        .post("/sites/{name}", "site_update", update)
        .takes(Text, &CHANGEABLE)
        .delete("/sites/{name}", "site_delete", delete)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::SITES, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::SITES, &name, query.as_deref()).await
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    check_id("name", &name)?;
    let new = NewSite {
        tenant: caller.tenant()?.to_owned(),
        name: name.clone(),
        location: body.text("location")?.map(location).transpose()?.flatten(),
        visibility: visibility::asked(&caller, &body)?.unwrap_or_default(),
        creator: caller.principal.user.id,
    };
    state.store.site_create(&new).await?;
    shown(&state, &caller, Resource::SITES, &name, None).await
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::SITES, &name).await?;
    if CHANGEABLE.iter().all(|field| body.get(field).is_none()) {
        return Err(ApiError::bad(format!("one of {} is required", CHANGEABLE.join(", "))));
    }
    let new_name = body.text("new_name")?;
    new_name.map_or(Ok(()), |new_name| check_id("new_name", new_name))?;
    let change = SiteChange {
        name: new_name.map(str::to_owned),
        location: body.text("location")?.map(location).transpose()?,
        visibility: visibility::asked(&caller, &body)?,
    };
    state.store.site_update(&own, &change).await?;
    shown(&state, &caller, Resource::SITES, new_name.unwrap_or(&name), None).await
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::SITES, &name).await?;
    let object = shown(&state, &caller, Resource::SITES, &name, None).await?;
    state.store.site_delete(&own).await?;
    Ok(object)
}

/// Reads `latitude,longitude`; an empty text is no location.
fn location(text: &str) -> Result<Option<Location>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let degrees = |part: &str, most: f64| {
        part.trim()
            .parse()
            .ok()
            .filter(|degrees: &f64| degrees.abs() <= most)
            // -0 is 0.
            .map(|degrees| degrees + 0.0)
    };
    let both = text.split_once(',');
    let both = both.and_then(|(latitude, longitude)| Some((degrees(latitude, 90.0)?, degrees(longitude, 180.0)?)));
    both.map(Some).ok_or_else(|| {
        ApiError::bad(format!(
            "location: {text:?} is invalid; expected a latitude from -90 to 90 and a longitude from -180 to 180, \
             such as 32.071072,34.787274"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_on_the_globe() {
        assert_eq!(location("32.07, -34").unwrap(), Some((32.07, -34.0)));
        assert_eq!(location("").unwrap(), None);
        for wrong in ["32", "32,", "a,b", "91,0", "0,-181", "nan,0", "1,2,3"] {
            assert!(location(wrong).is_err(), "{wrong}");
        }
    }
}
