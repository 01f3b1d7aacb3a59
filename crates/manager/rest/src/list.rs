//! Parses list parameters and builds paginated responses (docs/reference/rest-api.md#lists).

use std::collections::BTreeMap;

use axum::Json;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use conclave_runtime::compute;
use conclave_services::rules;
use conclave_store::{JsonText, ListQuery, NestedItem, Operator, Page, Resource, Store, TenantScope};
use percent_encoding::percent_decode_str;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use unicode_normalization::UnicodeNormalization;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::list_filter::StoredFilter;
use crate::state::RestState;

const DEFAULT_PAGE_SIZE: i64 = 1000;
/// Default page size for events, which is ten times the usual default.
const EVENTS_PAGE_SIZE: i64 = 10_000;

/// Maximum page size that a client may request.
const MAX_PAGE_SIZE: i64 = 100_000;
/// Pages up to this size serialize within milliseconds, so they are serialized on the request's thread.
const INLINE_SERIALIZE_BYTES_MAX: usize = 512 << 10;

/// A function that converts a stored object to its API representation.
type RenderFn = fn(Value) -> Value;

/// The parsed parameters of a list request.
pub(crate) struct ListParams {
    pub(crate) query: ListQuery,
    include: Option<Vec<String>>,
    size: i64,
    /// Filters that refer to stored resources.
    pub(crate) filters: Vec<StoredFilter>,
}

/// Parameters that are ignored here, because the routes that support them parse them, or because they request data that
/// is always included.
const IGNORED_PARAMETERS: [&str; 13] = [
    "_all_tenants",
    "_evaluate_functions",
    "_get_data",
    "_include_metadata",
    "_include_system_workflows",
    "_instance_context",
    "_instance_counts",
    "_passphrase",
    "_reserved",
    "_skip_value",
    "_sub_field",
    "_target_field",
    "_group_id",
];

/// Parses a query string into name-value pairs, keeping their order and any repeated names.
pub(crate) fn query_pairs(query: Option<&str>) -> Vec<(String, String)> {
    let decode = |text: &str| {
        percent_decode_str(&text.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    query
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty())
        .map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(key), decode(value))
        })
        .collect()
}

/// Returns whether a query parameter is true, in Python's or JSON's spelling.
pub(crate) fn query_flag(query: Option<&str>, name: &str) -> bool {
    query_pairs(query)
        .iter()
        .any(|(key, value)| key == name && value.eq_ignore_ascii_case("true"))
}

/// Selects the resource to query. `_get_data` requests the related items themselves instead of their counts.
pub(crate) fn resource_for_get_data(query: Option<&str>, counts: Resource, data: Resource) -> Resource {
    if query_flag(query, "_get_data") { data } else { counts }
}

impl ListParams {
    pub(crate) fn parse(resource: Resource, scope: TenantScope, query: Option<&str>) -> Result<Self, ApiError> {
        let size = if resource == Resource::EVENTS {
            EVENTS_PAGE_SIZE
        } else {
            DEFAULT_PAGE_SIZE
        };
        let mut params = Self {
            query: ListQuery::all(scope),
            include: None,
            size,
            filters: Vec::new(),
        };
        let mut get_all = false;
        for (key, value) in query_pairs(query) {
            params.apply_parameter(resource, &key, &value, &mut get_all)?;
        }
        params.query.size = (!get_all).then_some(params.size);
        Ok(params)
    }

    fn apply_parameter(
        &mut self,
        resource: Resource,
        key: &str,
        value: &str,
        get_all: &mut bool,
    ) -> Result<(), ApiError> {
        if let Some(filter) = StoredFilter::parse(resource, key, value) {
            self.filters.push(filter);
            return Ok(());
        }
        let number = || {
            let parsed = value.parse::<i64>().ok().filter(|number| *number >= 0);
            parsed.ok_or_else(|| ApiError::bad_request(format!("{key}: {value:?} is not a non-negative integer")))
        };
        let field = |name: &str| name.trim_start_matches('@').replace("message.text", "message");
        match key {
            "_size" => match number()? {
                size @ ..=MAX_PAGE_SIZE => self.size = size,
                _ => {
                    return Err(ApiError::bad_request(format!(
                        "_size must be at most {MAX_PAGE_SIZE}; use _offset to get the next page"
                    )));
                }
            },
            "_offset" => self.query.offset = number()?,
            "_count" => self.query.is_counted = !value.eq_ignore_ascii_case("false"),
            "_get_all_results" => *get_all = value.eq_ignore_ascii_case("true"),
            "_include" => self.include = Some(value.split(',').map(str::to_owned).collect()),
            "_sort" => {
                let (name, descending) = match value.strip_prefix('-') {
                    Some(name) => (name, true),
                    None => (value.strip_prefix('+').unwrap_or(value), false),
                };
                self.query.sort.push((field(name), descending));
            }
            "_search" => self.query.search = Some(value.to_owned()),
            // Names are stored in NFKC form.
            "_search_name" => self.query.search_name = Some(value.nfkc().collect()),
            "_environments_only" if resource == Resource::DEPLOYMENTS => {
                if value.eq_ignore_ascii_case("true") {
                    self.query.rules.push(rules::environments());
                }
            }
            "_range" => {
                let parts: Vec<&str> = value.splitn(3, ',').collect();
                let [name, from, to] = parts.as_slice() else {
                    return Err(ApiError::bad_request(
                        "_range: expected a field and two bounds, separated by commas",
                    ));
                };
                self.query
                    .range
                    .push((field(name), (*from).to_owned(), (*to).to_owned()));
            }
            // An unknown flag that is false has no effect, so it is accepted.
            _ if IGNORED_PARAMETERS.contains(&key) || key.starts_with('_') && value.eq_ignore_ascii_case("false") => {}
            _ if key.starts_with('_') && !resource.supports_field(key) => {
                return Err(ApiError::bad_request(format!(
                    "this manager does not support {key} here"
                )));
            }
            "operation" | "message" | "message.text" if resource == Resource::EVENTS => {
                self.query.like.push((field(key), value.to_owned()));
            }
            _ => match self.query.equal.iter_mut().find(|(name, _)| name == key) {
                Some((_, values)) => values.push(value.to_owned()),
                None => self.query.equal.push((key.to_owned(), vec![value.to_owned()])),
            },
        }
        Ok(())
    }

    /// Returns whether the response includes this field.
    pub(crate) fn includes(&self, field: &str) -> bool {
        self.include
            .as_ref()
            .is_none_or(|fields| fields.iter().any(|name| name == field))
    }

    /// Keeps only the fields listed in `_include`.
    pub(crate) fn select_fields(&self, object: Value) -> Result<Value, ApiError> {
        keep_fields(self.include.as_deref(), object)
    }

    /// Queries a page and wraps it in the list envelope.
    pub(crate) async fn fetch_page(&self, store: &Store, resource: Resource) -> Result<Json<Value>, ApiError> {
        self.fetch_page_as(store, resource, |item| item).await
    }

    /// Like `fetch_page`, for handlers that do not modify the result. Objects are sent as the database serialized them.
    pub(crate) async fn respond(&self, store: &Store, resource: Resource) -> Result<Response, ApiError> {
        self.respond_as(store, resource, None).await
    }

    /// Like `respond`, but converts each object with `render`.
    pub(crate) async fn respond_as(
        &self,
        store: &Store,
        resource: Resource,
        render: Option<RenderFn>,
    ) -> Result<Response, ApiError> {
        let page = store
            .list_unparsed(resource, &self.filtered_query(store).await?)
            .await?;
        self.serialize_page(page, render).await
    }

    /// Serializes a page of JSON strings in the list envelope.
    pub(crate) async fn serialize_page(
        &self,
        page: Page<JsonText>,
        render: Option<RenderFn>,
    ) -> Result<Response, ApiError> {
        let Json(empty) = self.wrap_in_envelope(Vec::new(), page.total, page.filtered);
        let bytes: usize = page.items.iter().map(|JsonText(text)| text.len()).sum();
        let include = self.include.clone();
        let write = move || {
            let mut body = String::with_capacity(if include.is_none() { bytes + bytes / 16 } else { 0 });
            body += r#"{"items":["#;
            for (number, JsonText(text)) in page.items.into_iter().enumerate() {
                body += if number == 0 { "" } else { "," };
                body += &render_json(text, include.as_deref(), render)?;
            }
            body += &format!(r#"],"metadata":{}}}"#, empty["metadata"]);
            Ok::<_, ApiError>(body)
        };
        let text = if bytes > INLINE_SERIALIZE_BYTES_MAX {
            compute(write).await?
        } else {
            write()
        }?;
        Ok(([(CONTENT_TYPE, "application/json")], text).into_response())
    }

    /// Like `fetch_page`, but converts each object with `render`.
    pub(crate) async fn fetch_page_as(
        &self,
        store: &Store,
        resource: Resource,
        render: impl Fn(Value) -> Value,
    ) -> Result<Json<Value>, ApiError> {
        let page = store.list(resource, &self.filtered_query(store).await?).await?;
        let items = page
            .items
            .into_iter()
            .map(|item| self.select_fields(render(item)))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(self.wrap_in_envelope(items, page.total, page.filtered))
    }

    /// Queries a page of the items nested inside the objects and wraps it in the list envelope. The items are also
    /// filtered by `names`, and are sorted by name.
    pub(crate) async fn fetch_nested_page(
        &self,
        store: &Store,
        resource: Resource,
        part: &NestedItem,
        names: &[(Operator, Vec<String>)],
        render: impl Fn(Value) -> Value,
    ) -> Result<Json<Value>, ApiError> {
        if !self.query.sort.is_empty() {
            return Err(ApiError::bad_request("this manager does not support _sort here"));
        }
        let page = store
            .list_nested(resource, part, names, &self.filtered_query(store).await?)
            .await?;
        let items = page.items.into_iter().map(|item| self.select_fields(render(item)));
        Ok(self.wrap_in_envelope(items.collect::<Result<_, _>>()?, page.total, None))
    }

    pub(crate) fn wrap_in_envelope(&self, items: Vec<Value>, total: i64, filtered: Option<i64>) -> Json<Value> {
        let Json(mut body) = envelope(items, total, self.size, self.query.offset);
        body["metadata"]["filtered"] = filtered.into();
        Json(body)
    }
}

/// Keeps only the fields listed in the query's `_include`. Other parameters are ignored.
pub(crate) fn select_fields(query: Option<&str>, object: Value) -> Result<Value, ApiError> {
    let include = query_pairs(query).into_iter().find(|(name, _)| name == "_include");
    let fields: Option<Vec<_>> = include.map(|(_, value)| value.split(',').map(str::to_owned).collect());
    keep_fields(fields.as_deref(), object)
}

fn keep_fields(fields: Option<&[String]>, object: Value) -> Result<Value, ApiError> {
    let (Some(fields), Value::Object(object)) = (fields, &object) else {
        return Ok(object);
    };
    let mut selected = Map::new();
    for field in fields {
        selected.insert(
            field.clone(),
            object.get(field).ok_or_else(|| unknown_field_error(field))?.clone(),
        );
    }
    Ok(Value::Object(selected))
}

/// Returns the JSON string to send for an object. The object is only parsed into a tree if it has to be converted.
fn render_json(object: String, fields: Option<&[String]>, render: Option<RenderFn>) -> Result<String, ApiError> {
    match (render, fields) {
        (None, None) => Ok(object),
        (None, Some(fields)) => keep_fields_raw(fields, &object),
        (Some(render), _) => {
            let object = serde_json::from_str(&object).map_err(|error| ApiError::internal(error.to_string()))?;
            Ok(keep_fields(fields, render(object))?.to_string())
        }
    }
}

/// Keeps only these fields, without parsing their values.
fn keep_fields_raw(fields: &[String], object: &str) -> Result<String, ApiError> {
    let internal_error = |error: serde_json::Error| ApiError::internal(error.to_string());
    let mut object: BTreeMap<&str, &RawValue> = serde_json::from_str(object).map_err(internal_error)?;
    if let Some(field) = fields.iter().find(|field| !object.contains_key(field.as_str())) {
        return Err(unknown_field_error(field));
    }
    object.retain(|name, _| fields.iter().any(|field| field == name));
    serde_json::to_string(&object).map_err(internal_error)
}

fn unknown_field_error(field: &str) -> ApiError {
    ApiError::bad_request_as("no_such_include_field_error", format!("there is no field {field}"))
}

/// Returns a page of the resources that the caller can see.
pub(crate) async fn list_resources(
    state: &RestState,
    caller: &Caller,
    resource: Resource,
    query: Option<&str>,
) -> Result<Response, ApiError> {
    let params = ListParams::parse(resource, caller.scope(), query)?;
    params.respond(&state.store, resource).await
}

/// Returns one resource that the caller can see, with the fields listed in `_include`. Other query parameters are left
/// to the calling handler.
pub(crate) async fn get_resource(
    state: &RestState,
    caller: &Caller,
    resource: Resource,
    id: &str,
    query: Option<&str>,
) -> Result<Json<Value>, ApiError> {
    let params = ListParams::parse(resource, caller.scope(), query)?;
    let object = state.store.resource_get(resource, &params.query.scope, id).await?;
    Ok(Json(params.select_fields(object)?))
}

pub(crate) fn envelope(items: Vec<Value>, total: i64, size: i64, offset: i64) -> Json<Value> {
    let pagination = json!({"total": total, "size": size, "offset": offset});
    let mut body = json!({"items": null, "metadata": {"pagination": pagination, "filtered": null}});
    // The `json!` macro would copy the items.
    body["items"] = items.into();
    Json(body)
}

/// Paginates items that do not come from the database. `_search` matches the field given by `name`.
pub(crate) fn paginate(mut items: Vec<Value>, name: &str, query: Option<&str>) -> Result<Json<Value>, ApiError> {
    let params = crate::body::Body::from(
        query_pairs(query)
            .into_iter()
            .map(|(name, value)| (name, value.into()))
            .collect::<Map<_, _>>(),
    );
    params.allow_only(&["_size", "_offset", "_search", "_include"])?;
    let size = params.number("_size")?.map_or(DEFAULT_PAGE_SIZE, i64::from);
    let (offset, search) = (
        params.number("_offset")?.unwrap_or(0),
        params.string("_search")?.unwrap_or_default(),
    );
    items.retain(|item| item[name].as_str().is_some_and(|name| name.contains(search)));
    let total = items.len() as i64;
    let page = items
        .into_iter()
        .skip(offset as usize)
        .take(size as usize)
        .map(|item| select_fields(query, item));
    Ok(envelope(page.collect::<Result<_, _>>()?, total, size, offset.into()))
}

/// Wraps a complete list in the list envelope, without pagination.
pub(crate) fn unpaginated(items: Vec<Value>) -> Json<Value> {
    let total = items.len() as i64;
    envelope(items, total, DEFAULT_PAGE_SIZE, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_parameters_are_parsed_and_validated() {
        let scope = TenantScope::All;
        let query =
            "type=cloudify_event&type=cloudify_log&_sort=-%40timestamp&_offset=5&_include=id%2Cmessage&message=%25x%25";
        let params = ListParams::parse(Resource::EVENTS, scope.clone(), Some(query)).unwrap();
        assert_eq!(
            params.query.equal,
            [(
                "type".to_owned(),
                vec!["cloudify_event".to_owned(), "cloudify_log".to_owned()]
            )]
        );
        assert_eq!(params.query.sort, [("timestamp".to_owned(), true)]);
        assert_eq!((params.query.offset, params.query.size), (5, Some(EVENTS_PAGE_SIZE)));
        assert_eq!(params.query.like, [("message".to_owned(), "%x%".to_owned())]);
        assert!(ListParams::parse(Resource::NODES, scope.clone(), Some("_size=-1")).is_err());
        assert!(ListParams::parse(Resource::NODES, scope.clone(), Some("_size=100001")).is_err());
        assert!(ListParams::parse(Resource::NODES, scope.clone(), Some("_range=timestamp")).is_err());
        assert!(ListParams::parse(Resource::NODES, scope.clone(), Some("_colour=false")).is_ok());
        assert!(ListParams::parse(Resource::NODES, scope.clone(), Some("_colour=red")).is_err());
        assert!(ListParams::parse(Resource::NODES, scope, Some("_filter_id=mine")).is_err());
    }

    #[test]
    fn an_unknown_field_cannot_be_included() {
        let params = ListParams::parse(Resource::NODES, TenantScope::All, Some("_include=nope")).unwrap();
        assert!(params.select_fields(json!({"id": "x"})).is_err());
    }
}
