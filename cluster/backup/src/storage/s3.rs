//! A target in an S3-compatible object store.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use conclave_config::S3Section;
use conclave_net::HttpsClient;
use futures::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum, S3ConditionalPut};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};

use super::s3_http::Connector;
use super::{InColdStorage, Object, Store, StoreError, is_system_id, s3_credentials};

/// A request is not retried after this time. It allows for an upload that failed near its end on a slow link.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1800);
const MAX_RETRIES: usize = 5;
/// Maximum attempts for a conditional put that reports a conflict although the object does not exist.
const MAX_CONFLICT_ATTEMPTS: u32 = 5;
const CONFLICT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn retries() -> RetryConfig {
    RetryConfig {
        max_retries: MAX_RETRIES,
        retry_timeout: RETRY_TIMEOUT,
        ..RetryConfig::default()
    }
}

/// The client passes S3's error code on only within its message.
fn reports_cold_storage(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::PermissionDenied { .. }) && error.to_string().contains("InvalidObjectState")
}

pub(super) struct S3Store {
    bucket: AmazonS3,
    prefix: Path,
}

impl std::fmt::Debug for S3Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.bucket, self.prefix)
    }
}

impl S3Store {
    /// Creates the client for `bucket/prefix`.
    pub(super) fn new(location: &str, options: &S3Section) -> Result<Self, StoreError> {
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let mut client = HttpsClient::for_external(options.ca_file.as_deref(), true)
            .map_err(|error| format!("backup.s3.ca_file: {error}"))?;
        if options.allow_http {
            client = client.exempt_from_tls();
        }
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(&options.region)
            .with_credentials(s3_credentials::provider(bucket, options)?)
            // The client decides which hosts are exempt from TLS.
            .with_allow_http(true)
            .with_conditional_put(S3ConditionalPut::ETagMatch)
            // Buckets with Object Lock reject uploads that have no checksum.
            .with_checksum_algorithm(Checksum::SHA256)
            // Some stores lack the call that deletes several objects.
            .with_disable_bulk_delete(true)
            .with_retry(retries())
            .with_http_connector(Connector(client));
        if let Some(endpoint) = &options.endpoint {
            builder = builder.with_endpoint(endpoint);
        }
        if let Some(algorithm) = &options.server_side_encryption {
            builder = builder.with_config("aws_server_side_encryption".parse()?, algorithm);
        }
        if let Some(key_id) = &options.kms_key_id {
            builder = builder.with_config("aws_sse_kms_key_id".parse()?, key_id);
        }
        Ok(Self {
            bucket: builder.build()?,
            prefix: Path::from(prefix),
        })
    }

    fn path(&self, name: &str) -> Path {
        let components = name.split('/').filter(|component| !component.is_empty());
        components.fold(self.prefix.clone(), |path, component| path.join(component))
    }
}

#[async_trait]
impl Store for S3Store {
    async fn create(&self, name: &str, content: Bytes) -> Result<bool, StoreError> {
        let path = self.path(name);
        for _ in 0..MAX_CONFLICT_ATTEMPTS {
            let writing = self
                .bucket
                .put_opts(&path, content.clone().into(), PutMode::Create.into());
            match writing.await {
                Ok(_) => return Ok(true),
                Err(object_store::Error::AlreadyExists { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            // S3 also returns 409 while a concurrent write to the same key is in progress, and that write may still
            // fail.
            match self.bucket.head(&path).await {
                Ok(_) => return Ok(false),
                Err(object_store::Error::NotFound { .. }) => tokio::time::sleep(CONFLICT_RETRY_INTERVAL).await,
                Err(error) => return Err(error.into()),
            }
        }
        Err("the store keeps reporting a conflict with an object that does not exist".into())
    }

    async fn overwrite(&self, name: &str, content: Bytes) -> Result<(), StoreError> {
        self.bucket.put(&self.path(name), content.into()).await?;
        Ok(())
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        let read = async { self.bucket.get(&self.path(name)).await?.bytes().await };
        match read.await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) if reports_cold_storage(&error) => Err(InColdStorage.into()),
            read => Ok(Some(read?)),
        }
    }

    async fn is_cold(&self, name: &str) -> bool {
        // Any other error also fails the caller's next request, or only shows that the store ignores ranges.
        let read = self.bucket.get_range(&self.path(name), 0..1).await;
        read.is_err_and(|error| reports_cold_storage(&error))
    }

    async fn remove(&self, name: &str) -> Result<(), StoreError> {
        match self.bucket.delete(&self.path(name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            removed => Ok(removed?),
        }
    }

    async fn remove_directory(&self, name: &str) -> Result<(), StoreError> {
        for object in self.list(name, "").await? {
            self.remove(&format!("{name}/{}", object.name)).await?;
        }
        Ok(())
    }

    async fn list(&self, directory: &str, after: &str) -> Result<Vec<Object>, StoreError> {
        let path = self.path(directory);
        let listing = match after {
            "" => self.bucket.list(Some(&path)),
            _ => self.bucket.list_with_offset(Some(&path), &path.clone().join(after)),
        };
        let found: Vec<ObjectMeta> = listing.try_collect().await?;
        let object = |meta: ObjectMeta| {
            let components = meta.location.prefix_match(&path)?;
            let components: Vec<String> = components.map(|component| component.as_ref().into()).collect();
            Some(Object {
                name: components.join("/"),
                bytes: meta.size,
                modified: jiff::Timestamp::from_second(meta.last_modified.timestamp()).unwrap_or_default(),
            })
        };
        Ok(found.into_iter().filter_map(object).collect())
    }

    async fn databases(&self) -> Result<Vec<String>, StoreError> {
        let listing = self.bucket.list_with_delimiter(Some(&self.prefix)).await?;
        let names = listing.common_prefixes.iter().filter_map(|path| path.filename());
        Ok(names.filter(|name| is_system_id(name)).map(str::to_owned).collect())
    }

    async fn prepare(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn requiring(&self, _: &super::TargetIdentity) -> Option<Arc<dyn Store>> {
        None
    }
}
