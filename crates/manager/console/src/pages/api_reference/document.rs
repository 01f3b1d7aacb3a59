//! The parts of the OpenAPI document that the reference shows.

use conclave_model::stored::{self, Entries};
use serde::Deserialize;
use serde_json::Value;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Document {
    /// The operations by path and method.
    pub(super) paths: Entries<Entries<ApiOperation>>,
    components: Components,
}

impl Document {
    /// Follows a schema's reference, if it has one.
    pub(super) fn resolve<'d>(&'d self, schema: &'d Schema) -> &'d Schema {
        let name = schema.reference.strip_prefix("#/components/schemas/");
        name.and_then(|name| self.components.schemas.get(name))
            .unwrap_or(schema)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Components {
    schemas: Entries<Schema>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ApiOperation {
    pub(super) operation_id: String,
    pub(super) description: String,
    pub(super) tags: Vec<String>,
    pub(super) parameters: Vec<Parameter>,
    pub(super) request_body: Message,
    pub(super) responses: Entries<Message>,
}

impl ApiOperation {
    /// Returns the schema of a successful response, if that response is JSON.
    pub(super) fn success_schema(&self) -> Option<&Schema> {
        let (_, success) = self.responses.0.iter().find(|(status, _)| status.starts_with('2'))?;
        success.content.json.schema.as_ref()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Parameter {
    pub(super) name: String,
    #[serde(rename = "in")]
    pub(super) place: String,
    pub(super) description: String,
    pub(super) example: String,
}

/// A request body or a response.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Message {
    pub(super) description: String,
    pub(super) content: Content,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Content {
    #[serde(rename = "application/json")]
    pub(super) json: MediaType,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct MediaType {
    pub(super) schema: Option<Schema>,
    pub(super) example: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Schema {
    #[serde(rename = "$ref")]
    reference: String,
    /// One name or a list of names.
    #[serde(rename = "type")]
    types: Value,
    pub(super) description: String,
    pub(super) required: Vec<String>,
    pub(super) properties: Entries<Schema>,
    items: Option<Box<Schema>>,
}

impl Schema {
    /// Returns the type of the values other than null.
    pub(super) fn type_name(&self) -> &str {
        let names: Vec<&str> = stored::read(&self.types);
        let listed = names.into_iter().find(|name| *name != "null");
        listed.or(self.types.as_str()).unwrap_or("any")
    }

    /// Returns the schema of the items, if this schema describes a page of a list.
    pub(super) fn list_item(&self) -> Option<&Self> {
        self.properties.get("items")?.items.as_deref()
    }
}
