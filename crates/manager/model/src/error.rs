//! The body of error responses, with Cloudify's error codes (docs/reference/rest-api.md#errors).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::JsonObject;

string_enum! {
    /// Clients choose their exception class by this code.
    #[derive(Copy)]
    ErrorCode {
        BadParameters = "bad_parameters_error",
        Constraint = "constraint_error",
        DeletionProtected = "deletion_protected_error",
        DependentExists = "dependent_exists_error",
        DeploymentCreation = "deployment_creation_error",
        ExistingRunningExecution = "existing_running_execution_error",
        ExistingStartedModification = "existing_started_deployment_modification_error",
        FailedDependency = "failed_dependency",
        FunctionsEvaluation = "functions_evaluation_error",
        IllegalAction = "illegal_action_error",
        IllegalExecutionParameters = "illegal_execution_parameters_error",
        InputEvaluation = "deployment_input_evaluation_error",
        InvalidBlueprint = "invalid_blueprint_error",
        InvalidFilterRule = "invalid_filter_rule",
        InvalidPlugin = "invalid_plugin_error",
        InvalidStatusUpdate = "invalid_exception_status_update",
        InvalidYaml = "invalid_yaml_format",
        LogBundleAction = "log_bundle_action_error",
        MissingInput = "missing_required_deployment_input_error",
        ModificationEnded = "deployment_modification_already_ended_error",
        NonexistentWorkflow = "nonexistent_workflow_error",
        NoSuchIncludeField = "no_such_include_field_error",
        NotClusterMaster = "not_cluster_master",
        PluginNotFound = "deployment_plugin_not_found",
        PluginsUpdateFailed = "plugins_update_failed",
        SnapshotAction = "snapshot_action_error",
        UnavailableWorkflow = "unavailable_workflow_error",
        UnknownAction = "unknown_action",
        UnknownInput = "unknown_deployment_input_error",
        UnknownSecret = "unknown_deployment_secret_error",
        UnsupportedChange = "unsupported_change_in_deployment_update",
        UploadMissingFile = "upload_missing_file",
        UrlNotFound = "param_url_not_found_error",
        Unauthorized = "unauthorized_error",
        Forbidden = "forbidden_error",
        NotFound = "not_found_error",
        ParentNotFound = "deployment_parent_not_found_error",
        BlueprintInUse = "blueprint_in_use",
        MethodNotAllowed = "method_not_allowed_error",
        PluginInUse = "plugin_in_use",
        Conflict = "conflict_error",
        CursorExpired = "cursor_expired",
        UnsupportedContentType = "unsupported_content_type_error",
        Internal = "internal_server_error",
        EnteringMaintenance = "entering_maintenance_mode",
        InMaintenance = "maintenance_mode_active",
        InSnapshotRestore = "in_snapshot_restore_error",
        Unavailable = "service_unavailable",
    }
}

impl ErrorCode {
    /// Returns the usual HTTP status of errors with this code.
    pub fn status(self) -> u16 {
        match self {
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::NotFound | Self::ParentNotFound => 404,
            Self::BlueprintInUse | Self::MethodNotAllowed | Self::PluginInUse => 405,
            Self::Conflict => 409,
            Self::CursorExpired => 410,
            Self::UnsupportedContentType => 415,
            Self::Internal => 500,
            Self::EnteringMaintenance | Self::InMaintenance | Self::InSnapshotRestore | Self::Unavailable => 503,
            _ => 400,
        }
    }
}

/// The body of an error response.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    pub message: String,
    pub error_code: ErrorCode,
    /// Always null. The manager's log has the cause of an internal error, under the response's `X-Request-Id`.
    pub server_traceback: Option<String>,
    /// Fields that only some errors have.
    #[serde(flatten)]
    pub details: JsonObject,
}

/// The name of the error detail that identifies a rejected value, such as `inputs.size` or `parameters.delta`.
pub const REJECTED_FIELD: &str = "field";

impl ErrorBody {
    /// Returns the dotted path of the rejected value within the request's inputs or parameters.
    pub fn rejected_value(&self) -> Option<&str> {
        let field = self.details.get(REJECTED_FIELD)?.as_str()?;
        field.split_once('.').map(|(_, path)| path)
    }
}
