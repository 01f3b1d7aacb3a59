//! Proofs of authorization, for tests that write to the store directly. They belong to the first administrator.
#![expect(clippy::disallowed_methods, reason = "these tests have no request to authorize")]

use conclave_store::{Masked, ObjectId, TenantUser, WritableCluster, WritableResource, WritableTenant};

#[must_use]
pub fn cluster() -> WritableCluster {
    WritableCluster::unchecked("admin".into(), 0)
}

#[must_use]
pub fn tenant(name: &str) -> WritableTenant {
    tenant_of_user(name, "admin", 0)
}

#[must_use]
pub fn tenant_of_user(name: &str, user: &str, user_id: i32) -> WritableTenant {
    let reader = TenantUser {
        tenant: name.into(),
        user: user.into(),
    };
    WritableTenant::unchecked(reader, user_id)
}

#[must_use]
pub fn object<Id: ObjectId + for<'a> From<&'a str>>(tenant_name: &str, id: &str) -> WritableResource<Id> {
    object_with_id(tenant_name, id.into())
}

#[must_use]
pub fn object_with_id<Id: ObjectId>(tenant_name: &str, id: Id) -> WritableResource<Id> {
    WritableResource::unchecked(tenant(tenant_name), id)
}

/// Returns the proof of a request that an operation of this execution has sent.
#[must_use]
pub fn object_for_execution<Id: ObjectId>(
    tenant_name: &str,
    id: Id,
    execution: conclave_types::ExecutionId,
) -> WritableResource<Id> {
    WritableResource::unchecked(tenant(tenant_name).requested_by(Some(execution)), id)
}

/// Declares a value free of secrets.
pub fn masked<T>(value: T) -> Masked<T> {
    Masked::unchecked(value)
}
