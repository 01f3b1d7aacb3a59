//! Blueprints.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{BlueprintId, Execution, Label, Ownership, RequestedLabels, SetVisibility, Time, Username};

string_enum! {
    BlueprintState { Uploaded = "uploaded", Validating = "validating", Invalid = "invalid", ..Other }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Blueprint {
    pub id: BlueprintId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub updated_at: Time,
    pub main_file_name: Option<String>,
    pub description: Option<String>,
    pub state: BlueprintState,
    /// Why an asynchronous upload failed.
    pub error: Option<String>,
    pub error_traceback: Option<String>,
    pub is_hidden: bool,
    pub labels: Vec<Label>,
    /// The secrets and the parent's capabilities that a deployment needs.
    pub requirements: Value,
    pub upload_execution: UploadExecution,
    /// The parsed blueprint. A list contains it only if `_include` names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<Value>,
}

/// The execution that uploaded a blueprint, or an empty object if it has been deleted.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum UploadExecution {
    Exists(Box<Execution>),
    Deleted {},
}

/// The options of an upload: the query string, or the field `params` of a multipart form.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UploadBlueprint {
    /// The main file. The default is `blueprint.yaml`.
    pub application_file_name: Option<String>,
    /// A URL from which the manager downloads the archive.
    pub blueprint_archive_url: Option<conclave_types::SecretUrl>,
    /// Reports an invalid blueprint in its `state` and its execution, instead of with an error response.
    pub async_upload: bool,
    /// Not supported if true.
    pub skip_execution: bool,
    pub labels: RequestedLabels,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateBlueprint {
    pub description: Option<String>,
    /// The new owner.
    pub creator: Option<Username>,
    /// Replaces all labels.
    pub labels: Option<RequestedLabels>,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

/// The details of the error response for an invalid blueprint.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct BlueprintErrorDetails {
    pub faults: Vec<BlueprintDiagnostic>,
}

/// A validation error, with an excerpt of its source.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BlueprintDiagnostic {
    pub message: String,
    pub suggestion: Option<String>,
    pub path: String,
    pub file: String,
    /// It is 0 if the position is unknown.
    pub line: u64,
    pub column: u64,
    pub source: Vec<SourceLine>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceLine {
    pub line: u64,
    pub text: String,
}
