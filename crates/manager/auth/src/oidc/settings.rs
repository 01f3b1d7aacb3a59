//! Validates the settings of the provider.

use conclave_model::OidcSettings;
use url::Url;

/// The path of the redirect URI that is registered at the provider.
pub const CALLBACK_PATH: &str = "/console/oidc/callback";

fn parse_https(key: &str, text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| format!("{key}: {error}"))?;
    let has_extras = url.query().is_some() || url.fragment().is_some() || url.authority().contains('@');
    if url.scheme() != "https" || has_extras {
        return Err(format!(
            "{key} must be an https:// URL without credentials, a query or a fragment"
        ));
    }
    Ok(url)
}

/// Checks the settings, and returns them with the public URL in the form of an origin.
pub(super) fn normalize(mut settings: OidcSettings) -> Result<OidcSettings, String> {
    parse_https("issuer", &settings.issuer)?;
    let public_url = parse_https("public_url", &settings.public_url)?;
    if public_url.path() != "/" {
        return Err("public_url must not have a path".into());
    }
    settings.public_url = public_url.origin().ascii_serialization();
    let required = [
        ("client_id", &settings.client_id),
        ("username_claim", &settings.username_claim),
        ("groups_claim", &settings.groups_claim),
    ];
    if let Some((key, _)) = required.iter().find(|(_, value)| value.is_empty()) {
        return Err(format!("{key} must not be empty"));
    }
    // The secret is never returned, so a client that sends back what it has read would otherwise remove it.
    if settings.client_secret.is_none() {
        return Err("client_secret is required; it is empty for a public client".into());
    }
    let is_scope = |scope: &String| !scope.is_empty() && scope.bytes().all(|byte| byte.is_ascii_graphic());
    if !settings.scopes.iter().all(is_scope) {
        return Err("scopes must be a list of single words".into());
    }
    if settings.token_hours == 0 {
        return Err("token_hours must be at least 1".into());
    }
    settings.ca_cert = settings.ca_cert.filter(|pem| !pem.is_empty());
    Ok(settings)
}
