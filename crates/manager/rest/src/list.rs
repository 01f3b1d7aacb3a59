//! List parameters and envelopes (docs/reference/rest-api.md#lists).

use std::collections::BTreeMap;

use axum::Json;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use conclave_intake::rules;
use conclave_runtime::compute;
use conclave_store::{JsonText, ListQuery, Operator, Page, Part, Resource, Store, TenantScope};
use percent_encoding::percent_decode_str;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use unicode_normalization::UnicodeNormalization;

use crate::error::ApiError;
use crate::guard::Caller;
use crate::narrow::Narrowing;
use crate::state::RestState;

const DEFAULT_SIZE: i64 = 1000;
/// Events come ten times as many a page.
const EVENTS_SIZE: i64 = 10_000;

/// As many a page may be asked to have.
const LARGEST_SIZE: i64 = 100_000;
/// A page of up to so many bytes is written within milliseconds, on the thread that serves.
const QUICK_BYTES: usize = 512 << 10;

/// Gives an object the form that clients are shown.
type Present = fn(Value) -> Value;

/// What a request asks of a list.
pub(crate) struct Asked {
    pub(crate) query: ListQuery,
    include: Option<Vec<String>>,
    size: i64,
    /// What the request names that is stored.
    pub(crate) narrowings: Vec<Narrowing>,
}

/// Parameters that the routes read which know them, or that ask for what is always shown.
const ELSEWHERE: [&str; 13] = [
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

/// The pairs of a query string, in order; repeated names stay.
pub(crate) fn pairs(query: Option<&str>) -> Vec<(String, String)> {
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

/// A flag of a query string, in Python's or JSON's spelling.
pub(crate) fn flag(query: Option<&str>, name: &str) -> bool {
    pairs(query)
        .iter()
        .any(|(key, value)| key == name && value.eq_ignore_ascii_case("true"))
}

/// The resource whose objects are as whole as a request wants them: `_get_data` asks for what counts stand for.
pub(crate) fn whole_if_asked(query: Option<&str>, counts: Resource, data: Resource) -> Resource {
    if flag(query, "_get_data") { data } else { counts }
}

impl Asked {
    pub(crate) fn read(resource: Resource, scope: TenantScope, query: Option<&str>) -> Result<Self, ApiError> {
        let size = if resource == Resource::EVENTS {
            EVENTS_SIZE
        } else {
            DEFAULT_SIZE
        };
        let mut asked = Self {
            query: ListQuery::all(scope),
            include: None,
            size,
            narrowings: Vec::new(),
        };
        let mut all = false;
        for (key, value) in pairs(query) {
            asked.take(resource, &key, &value, &mut all)?;
        }
        asked.query.size = (!all).then_some(asked.size);
        Ok(asked)
    }

    fn take(&mut self, resource: Resource, key: &str, value: &str, all: &mut bool) -> Result<(), ApiError> {
        if let Some(narrowing) = Narrowing::read(resource, key, value) {
            self.narrowings.push(narrowing);
            return Ok(());
        }
        let number = || {
            let parsed = value.parse::<i64>().ok().filter(|number| *number >= 0);
            parsed.ok_or_else(|| ApiError::bad(format!("{key}: {value:?} is not a non-negative integer")))
        };
        let field = |name: &str| name.trim_start_matches('@').replace("message.text", "message");
        match key {
            "_size" => match number()? {
                size @ ..=LARGEST_SIZE => self.size = size,
                _ => {
                    return Err(ApiError::bad(format!(
                        "_size must be at most {LARGEST_SIZE}; use _offset to get the next page"
                    )));
                }
            },
            "_offset" => self.query.offset = number()?,
            "_count" => self.query.is_counted = !value.eq_ignore_ascii_case("false"),
            "_get_all_results" => *all = value.eq_ignore_ascii_case("true"),
            "_include" => self.include = Some(value.split(',').map(str::to_owned).collect()),
            "_sort" => {
                let (name, down) = match value.strip_prefix('-') {
                    Some(name) => (name, true),
                    None => (value.strip_prefix('+').unwrap_or(value), false),
                };
                self.query.sort.push((field(name), down));
            }
            "_search" => self.query.search = Some(value.to_owned()),
            // Names are stored in this form.
            "_search_name" => self.query.search_name = Some(value.nfkc().collect()),
            "_environments_only" if resource == Resource::DEPLOYMENTS => {
                if value.eq_ignore_ascii_case("true") {
                    self.query.rules.push(rules::environments());
                }
            }
            "_range" => {
                let parts: Vec<&str> = value.splitn(3, ',').collect();
                let [name, from, to] = parts.as_slice() else {
                    return Err(ApiError::bad(
                        "_range: expected a field and two bounds, separated by commas",
                    ));
                };
                self.query
                    .range
                    .push((field(name), (*from).to_owned(), (*to).to_owned()));
            }
            // A flag that is not raised asks for nothing.
            _ if ELSEWHERE.contains(&key) || key.starts_with('_') && value.eq_ignore_ascii_case("false") => {}
            _ if key.starts_with('_') && !resource.offers(key) => {
                return Err(ApiError::bad(format!("this manager does not support {key} here")));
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

    /// Whether this field is shown.
    pub(crate) fn includes(&self, field: &str) -> bool {
        self.include
            .as_ref()
            .is_none_or(|fields| fields.iter().any(|name| name == field))
    }

    /// Keeps the fields that were asked for.
    pub(crate) fn shape(&self, object: Value) -> Result<Value, ApiError> {
        included(self.include.as_deref(), object)
    }

    /// The page and its envelope.
    pub(crate) async fn answer(&self, store: &Store, resource: Resource) -> Result<Json<Value>, ApiError> {
        self.answer_as(store, resource, |item| item).await
    }

    /// The same for who adds nothing to it: objects go out as the record has written them.
    pub(crate) async fn respond(&self, store: &Store, resource: Resource) -> Result<Response, ApiError> {
        self.respond_as(store, resource, None).await
    }

    /// The same with each object in the form that clients are shown.
    pub(crate) async fn respond_as(
        &self,
        store: &Store,
        resource: Resource,
        present: Option<Present>,
    ) -> Result<Response, ApiError> {
        let page = store.list_texts(resource, &self.narrowed(store).await?).await?;
        self.written(page, present).await
    }

    /// A page in its envelope.
    pub(crate) async fn written(&self, page: Page<JsonText>, present: Option<Present>) -> Result<Response, ApiError> {
        let Json(empty) = self.enveloped(Vec::new(), page.total, page.filtered);
        let bytes: usize = page.items.iter().map(|JsonText(text)| text.len()).sum();
        let include = self.include.clone();
        let write = move || {
            let mut answer = String::with_capacity(if include.is_none() { bytes + bytes / 16 } else { 0 });
            answer += r#"{"items":["#;
            for (number, JsonText(text)) in page.items.into_iter().enumerate() {
                answer += if number == 0 { "" } else { "," };
                answer += &shown_text(text, include.as_deref(), present)?;
            }
            answer += &format!(r#"],"metadata":{}}}"#, empty["metadata"]);
            Ok::<_, ApiError>(answer)
        };
        let text = if bytes > QUICK_BYTES {
            compute(write).await?
        } else {
            write()
        }?;
        Ok(([(CONTENT_TYPE, "application/json")], text).into_response())
    }

    /// The page and its envelope, each object in the form that clients are shown.
    pub(crate) async fn answer_as(
        &self,
        store: &Store,
        resource: Resource,
        present: impl Fn(Value) -> Value,
    ) -> Result<Json<Value>, ApiError> {
        let page = store.list(resource, &self.narrowed(store).await?).await?;
        let items = page
            .items
            .into_iter()
            .map(|item| self.shape(present(item)))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(self.enveloped(items, page.total, page.filtered))
    }

    /// A page of what the objects hold, and its envelope. Parts are chosen by their names too, and stand in the order of these.
    pub(crate) async fn answer_parts(
        &self,
        store: &Store,
        resource: Resource,
        part: &Part,
        names: &[(Operator, Vec<String>)],
        present: impl Fn(Value) -> Value,
    ) -> Result<Json<Value>, ApiError> {
        if !self.query.sort.is_empty() {
            return Err(ApiError::bad("this manager does not support _sort here"));
        }
        let page = store.parts(resource, part, names, &self.narrowed(store).await?).await?;
        let items = page.items.into_iter().map(|item| self.shape(present(item)));
        Ok(self.enveloped(items.collect::<Result<_, _>>()?, page.total, None))
    }

    pub(crate) fn enveloped(&self, items: Vec<Value>, total: i64, filtered: Option<i64>) -> Json<Value> {
        let Json(mut answer) = envelope(items, total, self.size, self.query.offset);
        answer["metadata"]["filtered"] = filtered.into();
        Json(answer)
    }
}

/// Keeps the fields that a query asks for, whatever else it says.
pub(crate) fn shape(query: Option<&str>, object: Value) -> Result<Value, ApiError> {
    let include = pairs(query).into_iter().find(|(name, _)| name == "_include");
    let fields: Option<Vec<_>> = include.map(|(_, value)| value.split(',').map(str::to_owned).collect());
    included(fields.as_deref(), object)
}

fn included(fields: Option<&[String]>, object: Value) -> Result<Value, ApiError> {
    let (Some(fields), Value::Object(object)) = (fields, &object) else {
        return Ok(object);
    };
    let mut shaped = Map::new();
    for field in fields {
        shaped.insert(field.clone(), object.get(field).ok_or_else(|| no_field(field))?.clone());
    }
    Ok(Value::Object(shaped))
}

/// An object as it is answered. It is built only to be presented.
fn shown_text(object: String, fields: Option<&[String]>, present: Option<Present>) -> Result<String, ApiError> {
    match (present, fields) {
        (None, None) => Ok(object),
        (None, Some(fields)) => included_text(fields, &object),
        (Some(present), _) => {
            let object = serde_json::from_str(&object).map_err(|error| ApiError::internal(error.to_string()))?;
            Ok(included(fields, present(object))?.to_string())
        }
    }
}

/// Keeps these fields without building what is in them.
fn included_text(fields: &[String], object: &str) -> Result<String, ApiError> {
    let defect = |error: serde_json::Error| ApiError::internal(error.to_string());
    let mut object: BTreeMap<&str, &RawValue> = serde_json::from_str(object).map_err(defect)?;
    if let Some(field) = fields.iter().find(|field| !object.contains_key(field.as_str())) {
        return Err(no_field(field));
    }
    object.retain(|name, _| fields.iter().any(|field| field == name));
    serde_json::to_string(&object).map_err(defect)
}

fn no_field(field: &str) -> ApiError {
    ApiError::bad_as("no_such_include_field_error", format!("there is no field {field}"))
}

/// A page of what the caller sees.
pub(crate) async fn listed(
    state: &RestState,
    caller: &Caller,
    resource: Resource,
    query: Option<&str>,
) -> Result<Response, ApiError> {
    let asked = Asked::read(resource, caller.scope(), query)?;
    asked.respond(&state.store, resource).await
}

/// One object that the caller sees, with the fields that the query asks for. Other parameters of it are the caller's.
pub(crate) async fn shown(
    state: &RestState,
    caller: &Caller,
    resource: Resource,
    id: &str,
    query: Option<&str>,
) -> Result<Json<Value>, ApiError> {
    let asked = Asked::read(resource, caller.scope(), query)?;
    let object = state.store.one(resource, &asked.query.scope, id).await?;
    Ok(Json(asked.shape(object)?))
}

pub(crate) fn envelope(items: Vec<Value>, total: i64, size: i64, offset: i64) -> Json<Value> {
    let pagination = json!({"total": total, "size": size, "offset": offset});
    let mut answer = json!({"items": null, "metadata": {"pagination": pagination, "filtered": null}});
    // The macro would copy them.
    answer["items"] = items.into();
    Json(answer)
}

/// A page of what is not in the record. `_search` looks at the field `name`.
pub(crate) fn paged(mut items: Vec<Value>, name: &str, query: Option<&str>) -> Result<Json<Value>, ApiError> {
    let asked = crate::body::Body::from(
        pairs(query)
            .into_iter()
            .map(|(name, value)| (name, value.into()))
            .collect::<Map<_, _>>(),
    );
    asked.only(&["_size", "_offset", "_search", "_include"])?;
    let size = asked.number("_size")?.map_or(DEFAULT_SIZE, i64::from);
    let (offset, part) = (
        asked.number("_offset")?.unwrap_or(0),
        asked.text("_search")?.unwrap_or_default(),
    );
    items.retain(|item| item[name].as_str().is_some_and(|name| name.contains(part)));
    let total = items.len() as i64;
    let page = items
        .into_iter()
        .skip(offset as usize)
        .take(size as usize)
        .map(|item| shape(query, item));
    Ok(envelope(page.collect::<Result<_, _>>()?, total, size, offset.into()))
}

/// A whole list that is not paged.
pub(crate) fn whole(items: Vec<Value>) -> Json<Value> {
    let total = items.len() as i64;
    envelope(items, total, DEFAULT_SIZE, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_clients_send_them() {
        let scope = TenantScope::All;
        let query =
            "type=cloudify_event&type=cloudify_log&_sort=-%40timestamp&_offset=5&_include=id%2Cmessage&message=%25x%25";
        let asked = Asked::read(Resource::EVENTS, scope.clone(), Some(query)).unwrap();
        assert_eq!(
            asked.query.equal,
            [(
                "type".to_owned(),
                vec!["cloudify_event".to_owned(), "cloudify_log".to_owned()]
            )]
        );
        assert_eq!(asked.query.sort, [("timestamp".to_owned(), true)]);
        assert_eq!((asked.query.offset, asked.query.size), (5, Some(EVENTS_SIZE)));
        assert_eq!(asked.query.like, [("message".to_owned(), "%x%".to_owned())]);
        assert!(Asked::read(Resource::NODES, scope.clone(), Some("_size=-1")).is_err());
        assert!(Asked::read(Resource::NODES, scope.clone(), Some("_size=100001")).is_err());
        assert!(Asked::read(Resource::NODES, scope.clone(), Some("_range=timestamp")).is_err());
        assert!(Asked::read(Resource::NODES, scope.clone(), Some("_colour=false")).is_ok());
        assert!(Asked::read(Resource::NODES, scope.clone(), Some("_colour=red")).is_err());
        assert!(Asked::read(Resource::NODES, scope, Some("_filter_id=mine")).is_err());
    }

    #[test]
    fn an_unknown_field_cannot_be_included() {
        let asked = Asked::read(Resource::NODES, TenantScope::All, Some("_include=nope")).unwrap();
        assert!(asked.shape(json!({"id": "x"})).is_err());
    }
}
