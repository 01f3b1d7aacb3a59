//! Routes for secrets and their providers (docs/security/secrets.md).

use axum::http::StatusCode;
use conclave_model::{CreateProvider, ErrorCode, ExportSecrets, ExportedSecret, Secret, SecretsProvider};
use conclave_services::{Result, Session};
use conclave_store::ListQuery;

use crate::list::{Selection, list};
use crate::reply::Rendered;
use crate::route_table::Route;

/// Maximum size of an import, which is enough for thousands of secrets with keys and certificates.
const IMPORT_BYTES_MAX: usize = 64 << 20;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists secrets, without their values.
        GET "/secrets", SecretList => list<Secret>(selection: Raw);
        /// Returns a secret. Its value is empty if it is hidden from the caller, or the caller cannot upload code.
        GET "/secrets/{key}", SecretGet =>
            Session::secret_get(key: Path, options: Query).errors(&[ErrorCode::FailedDependency]).checkable();
        /// Creates a secret.
        PUT "/secrets/{key}", SecretCreate => Session::secret_create(key: Path, request: SecretBody)
            .audited("create secret", "value:hidden is_hidden_value provider_name provider_options:keys visibility \
                private_resource schema:hidden update_if_exists")
            .actions(&[("update_if_exists", "true", "set secret")]);
        /// Changes a secret.
        PATCH "/secrets/{key}", SecretUpdate => Session::secret_update(key: Path, request: SecretBody)
            .audited("update secret", "value:hidden is_hidden_value provider_name provider_options:keys visibility \
                private_resource creator").checkable();
        /// Deletes a secret.
        DELETE "/secrets/{key}", SecretDelete => Session::secret_delete(key: Path).audited("delete secret", "")
            .checkable();
        /// Widens the visibility of a secret.
        PATCH "/secrets/{key}/set-visibility", SecretUpdate =>
            Session::secret_visibility_set(key: Path, request: Body)
                .audited("set visibility", "visibility private_resource");
        /// Exports secrets with their values. It omits those whose values the caller may not read.
        GET "/secrets/share/export", SecretExport => export(options: Query, selection: Raw).uncached()
            .audited("export secrets", "_passphrase:hidden _all_tenants _search visibility");
        /// Imports exported secrets. It reports each invalid one and imports the rest.
        POST "/secrets/share/import", SecretImport =>
            Session::secrets_import(request: SecretBody).body_limit(IMPORT_BYTES_MAX)
                .audited("import secrets", "secrets_list:keys tenant_map passphrase:hidden override_collisions");
        /// Lists secrets providers.
        GET "/secrets-providers", SecretsProviderList => list<SecretsProvider>(selection: Raw);
        /// Creates a secrets provider. With `test`, it only checks the connection and responds with 204.
        PUT "/secrets-providers", SecretsProviderCreate =>
            create_provider(request: SecretBody).or_status(&[204]).errors(&[ErrorCode::FailedDependency])
                .audited("create secrets provider", "name type connection_parameters:keys visibility \
                    private_resource test")
                .actions(&[("test", "true", "test secrets provider")]);
        /// Returns a secrets provider.
        GET "/secrets-providers/{name}", SecretsProviderGet => Session::provider_get(name: Path);
        /// Changes a secrets provider.
        PATCH "/secrets-providers/{name}", SecretsProviderUpdate =>
            Session::provider_update(name: Path, request: SecretBody)
                .audited("update secrets provider", "name type connection_parameters:keys visibility \
                    private_resource");
        /// Deletes a secrets provider that no secret uses.
        DELETE "/secrets-providers/{name}", SecretsProviderDelete => Session::provider_delete(name: Path)
            .audited("delete secrets provider", "");
    }
}

async fn export(
    session: &Session,
    options: ExportSecrets,
    selection: Selection<Secret>,
) -> Result<Rendered<Vec<ExportedSecret>>> {
    let include = selection.include::<ExportedSecret>()?;
    let query = ListQuery {
        size: None,
        ..selection.query
    };
    let secrets = session
        .secrets_export(&query, options, include.names("value") != Some(false))
        .await?;
    let items: Vec<_> = secrets
        .iter()
        .map(|secret| include.render(secret))
        .collect::<Result<_>>()?;
    Ok(Rendered::from_json(format!("[{}]", items.join(","))))
}

async fn create_provider(session: &Session, request: CreateProvider) -> Result<Rendered<SecretsProvider>> {
    Ok(Rendered::or_empty(
        StatusCode::OK,
        session.provider_create(request).await?,
        StatusCode::NO_CONTENT,
    ))
}
