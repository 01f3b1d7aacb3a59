//! Routes for sites, which are the locations of deployments.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_services::check_id;
use conclave_store::{Location, NewSite, Resource, SiteChange};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{get_resource, list_resources};
use crate::request_schema::JsonKind::Text;
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

const EDITABLE_FIELDS: [&str; 3] = ["location", "visibility", "new_name"];

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/sites", "site_list", list)
        .lists(Resource::SITES)
        .get("/sites/{name}", "site_get", get)
        .put("/sites/{name}", "site_create", create)
        .fields(Text, &["location", "visibility"])
        .post("/sites/{name}", "site_update", update)
        .fields(Text, &EDITABLE_FIELDS)
        .delete("/sites/{name}", "site_delete", delete)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::SITES, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::SITES, &name, query.as_deref()).await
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
        location: body.string("location")?.map(parse_location).transpose()?.flatten(),
        visibility: visibility::from_body(&caller, &body)?.unwrap_or_default(),
        creator: caller.principal.user.id,
    };
    state.store.site_create(&new).await?;
    get_resource(&state, &caller, Resource::SITES, &name, None).await
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::SITES, &name).await?;
    if EDITABLE_FIELDS.iter().all(|field| body.get(field).is_none()) {
        return Err(ApiError::bad_request(format!(
            "one of {} is required",
            EDITABLE_FIELDS.join(", ")
        )));
    }
    let new_name = body.string("new_name")?;
    new_name.map_or(Ok(()), |new_name| check_id("new_name", new_name))?;
    let change = SiteChange {
        name: new_name.map(str::to_owned),
        location: body.string("location")?.map(parse_location).transpose()?,
        visibility: visibility::from_body(&caller, &body)?,
    };
    state.store.site_update(&target, &change).await?;
    get_resource(&state, &caller, Resource::SITES, new_name.unwrap_or(&name), None).await
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::SITES, &name).await?;
    let object = get_resource(&state, &caller, Resource::SITES, &name, None).await?;
    state.store.site_delete(&target).await?;
    Ok(object)
}

/// Parses `latitude,longitude`. An empty string means no location.
fn parse_location(text: &str) -> Result<Option<Location>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let degrees = |part: &str, max: f64| {
        part.trim()
            .parse()
            .ok()
            .filter(|degrees: &f64| degrees.abs() <= max)
            // Adding 0 normalizes -0 to 0.
            .map(|degrees| degrees + 0.0)
    };
    let coordinates = text.split_once(',');
    let coordinates =
        coordinates.and_then(|(latitude, longitude)| Some((degrees(latitude, 90.0)?, degrees(longitude, 180.0)?)));
    coordinates.map(Some).ok_or_else(|| {
        ApiError::bad_request(format!(
            "location: {text:?} is invalid; expected a latitude from -90 to 90 and a longitude from -180 to 180, \
             such as 32.071072,34.787274"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_must_be_valid_coordinates() {
        assert_eq!(parse_location("32.07, -34").unwrap(), Some((32.07, -34.0)));
        assert_eq!(parse_location("").unwrap(), None);
        for invalid in ["32", "32,", "a,b", "91,0", "0,-181", "nan,0", "1,2,3"] {
            assert!(parse_location(invalid).is_err(), "{invalid}");
        }
    }
}
