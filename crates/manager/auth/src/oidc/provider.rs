//! The authorization code flow with one provider, up to the verified claims of a person.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use conclave_model::OidcSettings;
use conclave_runtime::clock;
use conclave_types::Credential;
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreIdToken, CoreIdTokenVerifier,
    CoreJwsSigningAlgorithm as Algorithm, CoreProviderMetadata, CoreTokenResponse,
};
use openidconnect::{
    AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret, CsrfToken, DiscoveryError,
    EndpointMaybeSet, EndpointNotSet, EndpointSet, IssuerUrl, Nonce, OAuth2TokenResponse, PkceCodeChallenge,
    PkceCodeVerifier, RedirectUrl, RequestTokenError, Scope, SignatureVerificationError, TokenResponse,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Mutex;

use super::OidcError;
use super::claims::Claims;
use super::settings::CALLBACK_PATH;
use super::transport::{ProviderClient, REQUEST_TIMEOUT, Transport};

const CLOCK_SKEW_SECONDS: i64 = 60;
/// A key that the provider has withdrawn is trusted for at most this long.
const METADATA_TTL: Duration = Duration::from_secs(3600);
/// The minimum time between two fetches that a failed fetch or an unknown key causes.
const REFETCH_INTERVAL: Duration = Duration::from_secs(5);
const ASYMMETRIC_ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RsaSsaPkcs1V15Sha256,
    Algorithm::RsaSsaPkcs1V15Sha384,
    Algorithm::RsaSsaPkcs1V15Sha512,
    Algorithm::RsaSsaPssSha256,
    Algorithm::RsaSsaPssSha384,
    Algorithm::RsaSsaPssSha512,
    Algorithm::EcdsaP256Sha256,
    Algorithm::EcdsaP384Sha384,
    Algorithm::EdDsa,
];

type Client =
    CoreClient<EndpointSet, EndpointNotSet, EndpointNotSet, EndpointNotSet, EndpointMaybeSet, EndpointMaybeSet>;

/// What the browser must bring back to finish a login. It is secret, so the caller encrypts it.
#[derive(Serialize, Deserialize)]
pub struct PendingLogin {
    pub state: String,
    nonce: String,
    verifier: Credential,
}

/// A person whom the provider has confirmed.
#[derive(Debug)]
pub(super) struct Person {
    pub(super) subject: String,
    pub(super) claims: Claims,
}

pub(super) struct Provider {
    pub(super) settings: OidcSettings,
    http: ProviderClient,
    cache: Mutex<MetadataCache>,
}

#[derive(Default)]
struct MetadataCache {
    metadata: Option<(Arc<CoreProviderMetadata>, Instant)>,
    last_failure: Option<(String, Instant)>,
    last_refetch: Option<Instant>,
}

fn invalid_settings(error: impl std::fmt::Display) -> OidcError {
    OidcError::Settings(error.to_string())
}

fn invalid_token(reason: impl std::fmt::Display) -> OidcError {
    OidcError::Refused(format!("the provider's ID token is not valid: {reason}"))
}

impl Provider {
    pub(super) fn new(settings: OidcSettings, transport: Arc<dyn Transport>) -> Self {
        Self {
            settings,
            http: ProviderClient::new(transport),
            cache: Mutex::default(),
        }
    }

    /// Returns the discovery document with the signing keys. `outdated` is one whose keys did not verify a token.
    pub(super) async fn metadata(
        &self,
        outdated: Option<&Arc<CoreProviderMetadata>>,
    ) -> Result<Arc<CoreProviderMetadata>, OidcError> {
        let locked = tokio::time::timeout(REQUEST_TIMEOUT, self.cache.lock()).await;
        let mut cache = locked.map_err(|_| OidcError::Unavailable("its discovery timed out".into()))?;
        if let Some((known, _)) = cache.metadata.clone().filter(|(_, at)| at.elapsed() < METADATA_TTL) {
            let is_outdated = outdated.is_some_and(|outdated| Arc::ptr_eq(outdated, &known));
            if !is_outdated || cache.last_refetch.is_some_and(|at| at.elapsed() < REFETCH_INTERVAL) {
                return Ok(known);
            }
            cache.last_refetch = Some(Instant::now());
        } else if let Some((reason, _)) = cache
            .last_failure
            .clone()
            .filter(|(_, at)| at.elapsed() < REFETCH_INTERVAL)
        {
            return Err(OidcError::Unavailable(reason));
        }
        let issuer = IssuerUrl::new(self.settings.issuer.clone()).map_err(invalid_settings)?;
        match CoreProviderMetadata::discover_async(issuer, &self.http).await {
            Ok(metadata) => {
                let metadata = Arc::new(metadata);
                cache.metadata = Some((Arc::clone(&metadata), Instant::now()));
                Ok(metadata)
            }
            Err(error) => {
                let reason = match error {
                    DiscoveryError::Request(cause) => cause.to_string(),
                    DiscoveryError::Parse(cause) => format!("its discovery document or its keys are invalid: {cause}"),
                    other => format!("its discovery failed: {other}"),
                };
                cache.last_failure = Some((reason.clone(), Instant::now()));
                Err(OidcError::Unavailable(reason))
            }
        }
    }

    fn client(&self, metadata: &CoreProviderMetadata) -> Result<Client, OidcError> {
        let settings = &self.settings;
        let secret = settings.client_secret.as_ref().map(Credential::expose);
        let secret = secret
            .filter(|secret| !secret.is_empty())
            .map(|secret| ClientSecret::new(secret.to_owned()));
        let redirect = RedirectUrl::new(format!("{}{CALLBACK_PATH}", settings.public_url)).map_err(invalid_settings)?;
        let methods = metadata.token_endpoint_auth_methods_supported();
        let supports_basic = methods.is_none_or(|methods| methods.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let auth_type = if supports_basic {
            AuthType::BasicAuth
        } else {
            AuthType::RequestBody
        };
        let client =
            CoreClient::from_provider_metadata(metadata.clone(), ClientId::new(settings.client_id.clone()), secret);
        Ok(client.set_redirect_uri(redirect).set_auth_type(auth_type))
    }

    /// Returns the address of the provider's login page, and the secrets of this login.
    pub(super) async fn begin(&self) -> Result<(String, PendingLogin), OidcError> {
        let metadata = self.metadata(None).await?;
        let client = self.client(&metadata)?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let scopes = self.settings.scopes.iter().filter(|scope| *scope != "openid");
        let (url, state, nonce) = client
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                CsrfToken::new_random,
                Nonce::new_random,
            )
            .add_scopes(scopes.cloned().map(Scope::new))
            .set_pkce_challenge(challenge)
            .url();
        let pending = PendingLogin {
            state: state.into_secret(),
            nonce: nonce.secret().clone(),
            verifier: verifier.into_secret().into(),
        };
        Ok((url.into(), pending))
    }

    /// Exchanges a code, which works only once.
    pub(super) async fn exchange(&self, pending: &PendingLogin, code: &str) -> Result<CoreTokenResponse, OidcError> {
        let metadata = self.metadata(None).await?;
        let client = self.client(&metadata)?;
        let request = client
            .exchange_code(AuthorizationCode::new(code.to_owned()))
            .map_err(invalid_settings)?;
        let verifier = PkceCodeVerifier::new(pending.verifier.expose().to_owned());
        let response = request.set_pkce_verifier(verifier).request_async(&self.http).await;
        // The details of these errors can quote the code or a token.
        response.map_err(|error| match error {
            RequestTokenError::Request(cause) => OidcError::Unavailable(cause.to_string()),
            RequestTokenError::ServerResponse(response) => {
                OidcError::Refused(format!("the provider rejected this login with `{}`", response.error()))
            }
            RequestTokenError::Parse(cause, _) => {
                OidcError::Refused(format!("the provider's response is invalid at `{}`", cause.path()))
            }
            RequestTokenError::Other(_) => OidcError::Refused("the provider's response is not a token".into()),
        })
    }

    /// Verifies the ID token. It asks the UserInfo endpoint for the configured claims that the token lacks.
    pub(super) async fn person(&self, pending: &PendingLogin, tokens: &CoreTokenResponse) -> Result<Person, OidcError> {
        let token = tokens.id_token().ok_or_else(|| invalid_token("it is missing"))?;
        let mut metadata = self.metadata(None).await?;
        let mut verified = self.verify(&metadata, token, pending);
        if verified.as_ref().is_err_and(may_need_new_keys) {
            metadata = self.metadata(Some(&metadata)).await?;
            verified = self.verify(&metadata, token, pending);
        }
        let subject = verified.map_err(|error| match error {
            ClaimsVerificationError::SignatureVerification(cause) => invalid_token(cause),
            other => invalid_token(other),
        })?;
        let mut claims = payload(token).ok_or_else(|| invalid_token("its claims cannot be read"))?;
        let not_before = claims.get("nbf").and_then(Value::as_i64).unwrap_or(0);
        if not_before > clock::now().as_second() + CLOCK_SKEW_SECONDS {
            return Err(invalid_token("it is not valid yet; check the clocks"));
        }
        let groups = &self.settings.groups_claim;
        let lacks_groups = claims.get(groups).is_none() && !claims.is_omitted(groups);
        if lacks_groups || claims.get(&self.settings.username_claim).is_none() {
            claims.complete_with(self.user_info(&metadata, tokens, &subject).await?);
        }
        Ok(Person { subject, claims })
    }

    /// Checks the signature, the issuer, the audiences, the times and the nonce, and returns the subject.
    fn verify(
        &self,
        metadata: &CoreProviderMetadata,
        token: &CoreIdToken,
        pending: &PendingLogin,
    ) -> Result<String, ClaimsVerificationError> {
        let client_id = ClientId::new(self.settings.client_id.clone());
        let now = clock::now().as_second();
        let earliest = chrono::DateTime::from_timestamp(now - CLOCK_SKEW_SECONDS, 0).unwrap_or_default();
        let check_issue_time = |issued: chrono::DateTime<chrono::Utc>| match issued.timestamp() - now {
            ..=CLOCK_SKEW_SECONDS => Ok(()),
            _ => Err("it was issued in the future; check the clocks".to_owned()),
        };
        let verifier = CoreIdTokenVerifier::new_public_client(
            client_id.clone(),
            metadata.issuer().clone(),
            metadata.jwks().clone(),
        )
        .set_allowed_algs(ASYMMETRIC_ALGORITHMS)
        .set_time_fn(|| earliest)
        .set_issue_time_verifier_fn(check_issue_time)
        .set_other_audience_verifier_fn(|audience| self.settings.trusted_audiences.contains(audience));
        let claims = token.claims(&verifier, &Nonce::new(pending.nonce.clone()))?;
        let is_for_this_client = match claims.authorized_party() {
            Some(party) => *party == client_id,
            None => claims.audiences().len() == 1,
        };
        if !is_for_this_client {
            return Err(ClaimsVerificationError::InvalidAudience(
                "`azp` does not name this client".into(),
            ));
        }
        let subject = claims.subject().to_string();
        if !super::is_valid_subject(&subject) {
            return Err(ClaimsVerificationError::InvalidSubject(
                "it must have 1 to 255 printable characters".into(),
            ));
        }
        Ok(subject)
    }

    async fn user_info(
        &self,
        metadata: &CoreProviderMetadata,
        tokens: &CoreTokenResponse,
        subject: &str,
    ) -> Result<Claims, OidcError> {
        let Some(endpoint) = metadata.userinfo_endpoint() else {
            return Ok(Claims::default());
        };
        let refused = |reason: &str| OidcError::Refused(format!("the provider's UserInfo endpoint {reason}"));
        let request = http::Request::get(endpoint.as_str())
            .header(
                http::header::AUTHORIZATION,
                format!("Bearer {}", tokens.access_token().secret()),
            )
            .header(http::header::ACCEPT, "application/json")
            .body(Vec::new());
        let response = self
            .http
            .send(request.map_err(|_| refused("cannot be requested"))?)
            .await;
        let response = response.map_err(|error| OidcError::Unavailable(error.to_string()))?;
        if !response.status().is_success() {
            return Err(refused(&format!("responded with {}", response.status())));
        }
        let claims = serde_json::from_slice(response.body()).map(Claims);
        let claims = claims.map_err(|_| refused("did not respond with plain JSON"))?;
        if claims.get("sub").and_then(Value::as_str) != Some(subject) {
            return Err(refused("describes another person than the ID token"));
        }
        Ok(claims)
    }
}

/// Returns whether an error can mean that the provider has rotated its keys.
fn may_need_new_keys(error: &ClaimsVerificationError) -> bool {
    use SignatureVerificationError::{CryptoError, NoMatchingKey};
    matches!(
        error,
        ClaimsVerificationError::SignatureVerification(NoMatchingKey | CryptoError(_))
    )
}

/// Returns all claims of a verified token. The library's type has only the standard ones.
fn payload(token: &CoreIdToken) -> Option<Claims> {
    let text = token.to_string();
    let json = URL_SAFE_NO_PAD.decode(text.split('.').nth(1)?).ok()?;
    serde_json::from_slice(&json).ok().map(Claims)
}
