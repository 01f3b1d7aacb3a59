//! `/v1/acl/…`: one token, no policies (docs/reference/consul.md#access).

use serde_json::json;

use super::Api;
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;

/// Describes the caller's token in Consul's format.
pub(super) fn token_self(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    if !api.access.is_enforced(&api.state()) {
        return Err(ApiError::AclDisabled);
    }
    if !request.authorized {
        return Err(ApiError::UnknownToken);
    }
    request.json(&json!({
        "AccessorID": "00000000-0000-4000-8000-000000000000",
        "SecretID": api.access.token(),
        "Description": "the cluster's own token",
        "Policies": [{"ID": "00000000-0000-0000-0000-000000000001", "Name": "global-management"}],
        "Local": false,
        "CreateIndex": 1,
        "ModifyIndex": 1,
    }))
}

/// Rejects the other ACL endpoints, because custom tokens and policies are not supported.
pub(super) fn reject() -> Result<ApiResponse, ApiError> {
    Err(ApiError::AclDisabled)
}
