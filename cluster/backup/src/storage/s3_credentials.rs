//! The credentials for an S3 target: an access key in files, or the role of the machine or container.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use conclave_config::S3Section;
use conclave_net::{HttpsClient, check_credential_url};
use conclave_runtime::DetachedThreads;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider};

use super::StoreError;
use super::s3_http::Connector;

const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// The IPv6 network `fd00:ec2::/32`, which has the metadata services of EC2 and EKS.
const AWS_METADATA_PREFIX: [u16; 2] = [0xfd00, 0x0ec2];
/// The variables that select a role. Others, such as an access key, must not override the configuration.
const ROLE_VARIABLES: [(&str, AmazonS3ConfigKey); 9] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", AmazonS3ConfigKey::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
    ("AWS_ROLE_SESSION_NAME", AmazonS3ConfigKey::RoleSessionName),
    ("AWS_ENDPOINT_URL_STS", AmazonS3ConfigKey::StsEndpoint),
    (
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        AmazonS3ConfigKey::ContainerCredentialsRelativeUri,
    ),
    (
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        AmazonS3ConfigKey::ContainerCredentialsFullUri,
    ),
    (
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        AmazonS3ConfigKey::ContainerAuthorizationTokenFile,
    ),
    ("AWS_EC2_METADATA_SERVICE_ENDPOINT", AmazonS3ConfigKey::MetadataEndpoint),
    ("AWS_METADATA_ENDPOINT", AmazonS3ConfigKey::MetadataEndpoint),
];

pub(super) fn provider(bucket: &str, options: &S3Section) -> Result<AwsCredentialProvider, StoreError> {
    if options.use_role {
        return role_provider(bucket, options);
    }
    Ok(Arc::new(KeyFiles {
        options: options.clone(),
        threads: DetachedThreads::default(),
    }))
}

/// `object_store` offers its providers only as part of a store, so this builds one that is never used. The store's own
/// client is not suitable, because it may trust only the store's CA and reject plain HTTP.
fn role_provider(bucket: &str, options: &S3Section) -> Result<AwsCredentialProvider, StoreError> {
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(&options.region);
    for (variable, key) in ROLE_VARIABLES {
        if let Ok(value) = std::env::var(variable) {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(endpoint) = &options.metadata_endpoint {
        builder = builder.with_metadata_endpoint(endpoint.trim_end_matches('/'));
    }
    for key in [
        AmazonS3ConfigKey::MetadataEndpoint,
        AmazonS3ConfigKey::ContainerCredentialsFullUri,
    ] {
        if let Some(endpoint) = builder.get_config_value(&key) {
            check_metadata_endpoint(&endpoint)?;
        }
    }
    let is_set = |key| builder.get_config_value(&key).is_some();
    let uses_token_service = is_set(AmazonS3ConfigKey::WebIdentityTokenFile) && is_set(AmazonS3ConfigKey::RoleArn);
    let client = match uses_token_service {
        true => HttpsClient::for_external(None, false)?,
        false => HttpsClient::without_proxy()?.exempt_from_tls(),
    };
    let builder = builder.with_retry(super::s3::retries());
    let unused_store = builder.with_http_connector(Connector(client)).build()?;
    Ok(Arc::clone(unused_store.credentials()))
}

/// A metadata service has no TLS, but its address is not routed beyond the machine's own host.
fn check_metadata_endpoint(endpoint: &str) -> Result<(), StoreError> {
    let url: http::Uri = endpoint.parse()?;
    let is_metadata_address = match url.host().unwrap_or_default().trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(address)) => address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.segments().starts_with(&AWS_METADATA_PREFIX),
        Err(_) => false,
    };
    if !is_metadata_address {
        check_credential_url(&url)?;
    }
    Ok(())
}

/// Reads the files for each request, so that another program can rotate them.
#[derive(Debug)]
struct KeyFiles {
    options: S3Section,
    threads: DetachedThreads,
}

#[async_trait]
impl CredentialProvider for KeyFiles {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let options = self.options.clone();
        let read = self.threads.run(READ_TIMEOUT, move |_| read_credential(&options)).await;
        read.map(Arc::new).map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: error.into(),
        })
    }
}

fn read_credential(options: &S3Section) -> std::io::Result<AwsCredential> {
    let key_id = match &options.access_key_id_file {
        Some(file) => read_value("access_key_id_file", file)?,
        None => options.access_key_id.clone(),
    };
    let secret_key = read_value("secret_access_key_file", &options.secret_access_key_file)?;
    let token_file = options.session_token_file.as_ref();
    let token = token_file
        .map(|file| read_value("session_token_file", file))
        .transpose()?;
    Ok(AwsCredential {
        key_id,
        secret_key,
        token,
    })
}

fn read_value(key: &str, file: &Path) -> std::io::Result<String> {
    let invalid = |reason: String| std::io::Error::other(format!("backup.s3.{key} {}: {reason}", file.display()));
    let text = std::fs::read_to_string(file).map_err(|error| invalid(error.to_string()))?;
    let value = text.trim();
    // The value becomes part of a header.
    if value.is_empty() || value.contains(char::is_control) {
        return Err(invalid("it must contain one line".into()));
    }
    Ok(value.to_owned())
}
