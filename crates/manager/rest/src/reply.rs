//! The results of handlers. Each one becomes a response, and describes that response for OpenAPI.

use std::any::TypeId;
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::fs::File;
use std::io::Seek;
use std::marker::PhantomData;

use axum::Json;
use axum::body::Body;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_filesync::FileReader;
use conclave_model::{ErrorCode, List, fields_of, non_empty, schema_of};
use conclave_runtime::compute;
use conclave_services::{Error, ObjectMask, Result, Session};
use conclave_store::JsonText;
use futures::{Stream, StreamExt};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio_util::io::ReaderStream;
use zip::ZipWriter;
use zip::result::ZipResult;

use crate::openapi::OperationDescription;
use crate::response_objects::ResponseObjects;

pub(crate) trait Reply: Send + 'static {
    /// `include` is the `_include` parameter of a GET request, if no argument has taken it.
    fn render(self, include: Option<&str>) -> Result<Rendering>;

    fn describe(operation: &mut OperationDescription<'_>);
}

/// A handler's result on its way to the client.
pub(crate) enum Rendering {
    /// A response that contains no object of a deployment.
    Complete(Response),
    Objects(ResponseObjects),
}

/// A type that can be sent as JSON.
pub(crate) trait Model: Serialize + JsonSchema + Send + 'static {}

impl<T: Serialize + JsonSchema + Send + 'static> Model for T {}

fn is_unit<T: 'static>() -> bool {
    TypeId::of::<T>() == TypeId::of::<()>()
}

impl<T: Model> Reply for T {
    fn render(self, include: Option<&str>) -> Result<Rendering> {
        if is_unit::<T>() {
            return Ok(Rendering::Complete(StatusCode::NO_CONTENT.into_response()));
        }
        let mask = ObjectMask::of::<T>();
        if include.is_none() && mask.is_none() {
            return Ok(Rendering::Complete(Json(self).into_response()));
        }
        let json = JsonText::of(&self)?;
        if !T::schema_name().starts_with("List_of_") {
            return Ok(Rendered::<T>::object(json, Include::of::<T>(include)?).0);
        }
        // A complete list applies the parameter to its items.
        let list: List<&RawValue> = serde_json::from_str(&json.0)?;
        let objects = list.items.iter().map(|item| JsonText(item.get().to_owned()));
        Ok(Rendering::Objects(ResponseObjects {
            objects: objects.collect(),
            include: Include::with_schema(&schema_of::<T>()["properties"]["items"]["items"], include)?,
            mask,
            envelope: Some(json!({"metadata": list.metadata}).to_string()),
        }))
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        if is_unit::<T>() {
            return operation.empty_response(204);
        }
        operation.json_response::<T>();
        if operation.route.method == Method::GET && fields_of::<T>().is_some() {
            operation.include_parameter();
        }
    }
}

// The query of a handler that applies `_include` itself, so that it reads only the selected fields.
#[derive(serde::Deserialize, JsonSchema)]
pub(crate) struct GetOptions {
    /// The fields to return, separated by commas.
    pub(crate) _include: Option<String>,
}

/// The fields that the parameter `_include` selects.
#[derive(Clone, Default)]
pub(crate) struct Include(Option<Vec<String>>);

impl Include {
    pub(crate) fn of<T: JsonSchema + 'static>(parameter: Option<&str>) -> Result<Self> {
        Self::with_schema(schema_of::<T>(), parameter)
    }

    fn with_schema(schema: &Value, parameter: Option<&str>) -> Result<Self> {
        let (Some(parameter), Some(known)) = (non_empty(parameter), schema["properties"].as_object()) else {
            return Ok(Self(None));
        };
        if let Some(field) = parameter.split(',').find(|field| !known.contains_key(*field)) {
            let known: Vec<_> = known.keys().map(String::as_str).collect();
            let message = format!("there is no field {field}; the fields are {}", known.join(", "));
            return Err(Error::new(ErrorCode::NoSuchIncludeField, message));
        }
        Ok(Self(Some(parameter.split(',').map(str::to_owned).collect())))
    }

    pub(crate) fn fields(&self) -> Option<&[String]> {
        self.0.as_deref()
    }

    /// Returns the fields of a `T` that the database must build, or `None` for all.
    pub(crate) fn stored_fields<T: Model>(&self) -> Option<Vec<String>> {
        let mut fields = self.0.clone()?;
        if let Some(mask) = ObjectMask::of::<T>().filter(|mask| self.selects_masked_field(mask)) {
            fields.extend(mask.required_fields().map(str::to_owned));
        }
        Some(fields)
    }

    pub(crate) fn selects_masked_field(&self, mask: &ObjectMask) -> bool {
        self.fields()
            .is_none_or(|fields| fields.iter().any(|field| mask.covers(field)))
    }

    /// Returns whether there is a parameter, and it names none of these fields.
    pub(crate) fn omits(&self, fields: &[&str]) -> bool {
        fields.iter().all(|field| self.names(field) == Some(false))
    }

    /// Returns whether the parameter names this field, or `None` if there is no parameter.
    pub(crate) fn names(&self, field: &str) -> Option<bool> {
        Some(self.0.as_ref()?.iter().any(|name| name == field))
    }

    pub(crate) fn render(&self, object: &impl Serialize) -> Result<String> {
        self.select(serde_json::to_string(object)?)
    }

    /// Keeps the selected fields of a JSON object, without parsing their values. A missing one becomes null.
    pub(crate) fn select(&self, object: String) -> Result<String> {
        let Some(fields) = &self.0 else { return Ok(object) };
        let object: HashMap<&str, &RawValue> = serde_json::from_str(&object)?;
        let selected: BTreeMap<_, _> = fields.iter().map(|name| (name, object.get(name.as_str()))).collect();
        Ok(serde_json::to_string(&selected)?)
    }
}

pub(crate) fn json_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// A `T` that the handler has already serialized, or that it sends with its own status.
pub(crate) struct Rendered<T>(Rendering, PhantomData<T>);

impl<T> Rendered<T> {
    /// Sends one object, which must have the [`Include::stored_fields`].
    pub(crate) fn object(object: JsonText, include: Include) -> Self
    where
        T: Model,
    {
        let objects = ResponseObjects {
            objects: vec![object],
            include,
            mask: ObjectMask::of::<T>(),
            envelope: None,
        };
        Self(Rendering::Objects(objects), PhantomData)
    }

    /// Sends a page whose items are of type `I`. `envelope` has the other fields of the response.
    pub(crate) fn page<I: Model>(items: Vec<JsonText>, include: Include, envelope: &Value) -> Self {
        let objects = ResponseObjects {
            objects: items,
            include,
            mask: ObjectMask::of::<I>(),
            envelope: Some(envelope.to_string()),
        };
        Self(Rendering::Objects(objects), PhantomData)
    }

    pub(crate) fn from_json(text: String) -> Self {
        Self::from_response(json_response(text))
    }

    pub(crate) fn from_response(response: impl IntoResponse) -> Self {
        Self(Rendering::Complete(response.into_response()), PhantomData)
    }

    /// Sends `value` with `status`. Without a value, the response has no body and the status `otherwise`.
    pub(crate) fn or_empty(status: StatusCode, value: Option<T>, otherwise: StatusCode) -> Self
    where
        T: Serialize,
    {
        Self::from_response(value.map(|value| (status, Json(value))).ok_or(otherwise))
    }
}

impl<T: Model> Reply for Rendered<T> {
    fn render(self, _: Option<&str>) -> Result<Rendering> {
        if matches!(self.0, Rendering::Complete(_)) && ObjectMask::of::<T>().is_some() {
            return Err(Error::internal("the route would bypass the mask of a deployment"));
        }
        Ok(self.0)
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.json_response::<T>();
    }
}

/// A file. Clients need its name and its length.
pub(crate) struct Download(Response);

impl Download {
    fn new(name: &str, length: u64, body: Body) -> Self {
        let name = name.replace(|c: char| c.is_control() || "\"\\".contains(c), "_");
        let headers = [
            (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
            (header::CONTENT_LENGTH, length.to_string()),
            (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
        ];
        Self((headers, body).into_response())
    }

    pub(crate) fn stored(name: &str, reader: FileReader) -> Self {
        Self::new(name, reader.size(), Body::from_stream(reader.read_all()))
    }

    /// Returns `NAME.zip`, whose contents `fill` writes. It is built in a temporary file, to learn its length.
    pub(crate) async fn zip(
        session: &Session,
        name: &str,
        fill: impl FnOnce(&mut ZipWriter<File>) -> ZipResult<()> + Send + 'static,
    ) -> Result<Self> {
        let dir = session.work_dir.clone();
        let packed = compute(move || {
            let mut zip = ZipWriter::new(tempfile::tempfile_in(dir)?);
            fill(&mut zip)?;
            let mut file = zip.finish()?;
            file.rewind()?;
            ZipResult::Ok((file.metadata()?.len(), file))
        });
        let (length, file) = packed
            .await?
            .map_err(|error| Error::unavailable(format!("{name}.zip cannot be packed: {error}")))?;
        let body = Body::from_stream(ReaderStream::new(tokio::fs::File::from_std(file)));
        Ok(Self::new(&format!("{name}.zip"), length, body).of_type("application/zip"))
    }

    pub(crate) fn of_type(mut self, content_type: &'static str) -> Self {
        self.0
            .headers_mut()
            .insert(header::CONTENT_TYPE, header::HeaderValue::from_static(content_type));
        self
    }
}

impl Reply for Download {
    fn render(self, _: Option<&str>) -> Result<Rendering> {
        Ok(Rendering::Complete(self.0))
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.other_response(&["application/octet-stream", "application/zip"], "The file.");
    }
}

/// Server-sent events.
pub(crate) struct EventStream(Body);

impl EventStream {
    pub(crate) fn new(chunks: impl Stream<Item = String> + Send + 'static) -> Self {
        Self(Body::from_stream(chunks.map(Ok::<_, Infallible>)))
    }
}

impl Reply for EventStream {
    fn render(self, _: Option<&str>) -> Result<Rendering> {
        let headers = [
            (header::CONTENT_TYPE, "text/event-stream"),
            (header::CACHE_CONTROL, "no-store"),
            // nginx would otherwise hold back events until its buffer is full.
            (header::HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        Ok(Rendering::Complete((headers, self.0).into_response()))
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.other_response(&["text/event-stream"], "Events, until the node shuts down.");
    }
}
