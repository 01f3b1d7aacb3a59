//! `/v1/acl/…`: tokens without policies (docs/reference/consul.md#access).

use serde_json::json;

use super::Api;
use super::access::Caller;
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;

/// Describes the caller's token in Consul's format.
pub(super) fn token_self(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    if !api.access.is_enforced(&api.state()) {
        return Err(ApiError::AclDisabled);
    }
    let (secret, description, policies) = match &request.caller {
        Caller::Anonymous => return Err(ApiError::UnknownToken),
        // Only the hash of a named token is stored.
        Caller::Named(named) => ("<hidden>".to_owned(), named.name.as_str(), json!([])),
        Caller::Management => {
            let policies = json!([{"ID": "00000000-0000-0000-0000-000000000001", "Name": "global-management"}]);
            (api.access.token(), "the cluster's own token", policies)
        }
    };
    request.json(&json!({
        "AccessorID": "00000000-0000-4000-8000-000000000000",
        "SecretID": secret,
        "Description": description,
        "Policies": policies,
        "Local": false,
        "CreateIndex": 1,
        "ModifyIndex": 1,
    }))
}

/// Rejects the other ACL endpoints, because `conclave consul token` manages tokens, and there are no policies.
pub(super) fn reject() -> Result<ApiResponse, ApiError> {
    Err(ApiError::AclDisabled)
}
