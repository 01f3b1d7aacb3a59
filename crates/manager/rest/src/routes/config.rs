//! Routes for settings, maintenance mode and the license.

use axum::Json;
use axum::http::StatusCode;
use conclave_model::{ErrorCode, Maintenance, SetProviderContext, SetProviderContextOptions, StatusText};
use conclave_services::{Result, Session};

use crate::reply::Rendered;
use crate::route_table::{Access, Route};

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists the settings, and the permissions of all roles.
        GET "/config", ManagerConfigGet => Session::config_get(filters: Query);
        /// Returns a setting. Its name may begin with its scope and a dot.
        GET "/config/{name}", ManagerConfigGet => Session::setting_get(name: Path);
        /// Changes a setting for all nodes and tenants.
        PUT "/config/{name}", ManagerManage => Session::setting_set(name: Path, request: Body)
            .audited("change setting", "value force");
        /// Returns the provider context.
        GET "/provider/context", ProviderContextGet => Session::provider_context_get();
        /// Stores the provider context.
        POST "/provider/context", ManagerManage =>
            provider_context_set(options: Query, request: Body).or_status(&[201])
                .audited("set provider context", "update name context:keys");
        /// Returns the state of maintenance mode.
        GET "/maintenance", MaintenanceModeGet => maintenance();
        /// Enters maintenance mode when the running executions have ended.
        POST "/maintenance/activate", MaintenanceModeSet => set_maintenance[true]().or_status(&[304])
            .audited("enter maintenance mode", "").checkable();
        /// Leaves maintenance mode.
        POST "/maintenance/deactivate", MaintenanceModeSet => set_maintenance[false]().or_status(&[304])
            .audited("end maintenance mode", "").checkable();
        /// Confirms that no license is needed.
        GET "/license-check", Access::Login => Session::license_check();
        /// Lists the uploaded license.
        GET "/license", LicenseList => Session::license_list();
        /// Stores a license file, which has no effect.
        PUT "/license", LicenseUpload =>
            Session::license_upload(file: Raw).body_limit(64 << 10).errors(&[ErrorCode::InvalidYaml])
                .audited("upload license", "");
        /// Stores a license that has only a customer ID.
        POST "/license", LicenseUpload => Session::license_customer_set(request: Body)
            .audited("set license customer", "customer_id");
        /// Removes the license.
        DELETE "/license", LicenseRemove => Session::license_remove().audited("delete license", "");
    }
}

async fn provider_context_set(
    session: &Session,
    options: SetProviderContextOptions,
    request: SetProviderContext,
) -> Result<Rendered<StatusText>> {
    let body = Json(session.provider_context_set(request, options.update).await?);
    Ok(Rendered::from_response((
        if options.update {
            StatusCode::OK
        } else {
            StatusCode::CREATED
        },
        body,
    )))
}

async fn maintenance(session: &Session) -> Result<Maintenance> {
    Ok(session.store.maintenance().await?)
}

async fn set_maintenance(session: &Session, is_active: bool) -> Result<Rendered<Maintenance>> {
    let changed = match session
        .store
        .maintenance_set(&session.writable_cluster()?, is_active)
        .await?
    {
        true => Some(maintenance(session).await?),
        false => None,
    };
    if changed.is_some() {
        session
            .cluster
            .record_maintenance_change(session.username().as_str())
            .await;
    }
    // A 304 tells clients that the manager is already in the requested mode.
    Ok(Rendered::or_empty(StatusCode::OK, changed, StatusCode::NOT_MODIFIED))
}
