//! Credentials and missing features, with a mock of S3 and of the instance metadata service on loopback.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::routing::{get, put};
use bytes::Bytes;
use conclave_backup::BackupTarget;
use conclave_config::{BackupSection, S3Section};
use conclave_net::ClusterKey;
use conclave_runtime::Tasks;
use http::{HeaderMap, Method, StatusCode, Uri};
use parking_lot::Mutex;

use crate::{KEEP_ONE, user};

/// A store that can read, write and delete single objects.
#[derive(Default)]
struct Store {
    /// The response to a conditional write. By default, the condition is ignored.
    conditional_status: Option<StatusCode>,
    /// Whether a listing has all objects. By default, it is empty.
    can_list: bool,
    /// The error code with which reads are denied.
    denial: Option<&'static str>,
    /// The path of an object in cold storage.
    cold_object: Option<String>,
    objects: BTreeMap<String, Bytes>,
    last_headers: HeaderMap,
    /// The path and the headers of each successful write.
    writes: Vec<(String, HeaderMap)>,
}

impl Store {
    fn listing(&self) -> String {
        let mut contents = String::new();
        for (path, content) in self.objects.iter().filter(|_| self.can_list) {
            let key = path.trim_start_matches("/backups/");
            let size = content.len();
            contents += &format!(
                "<Contents><Key>{key}</Key><Size>{size}</Size>\
                 <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            );
        }
        format!("<ListBucketResult>{contents}</ListBucketResult>")
    }
}

type Shared = Arc<Mutex<Store>>;

async fn respond(
    State(store): State<Shared>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, [(&'static str, &'static str); 2], Bytes) {
    let mut store = store.lock();
    let conditional_status = store
        .conditional_status
        .filter(|_| headers.contains_key("if-none-match"));
    store.last_headers = headers.clone();
    let (status, body) = match (method, conditional_status) {
        (_, Some(status)) => (status, Bytes::new()),
        (Method::DELETE, None) => {
            store.objects.remove(uri.path());
            (StatusCode::NO_CONTENT, Bytes::new())
        }
        (Method::PUT, None) => {
            store.writes.push((uri.path().into(), headers));
            store.objects.insert(uri.path().into(), body);
            (StatusCode::OK, Bytes::new())
        }
        _ if uri.query().is_some() => (StatusCode::OK, store.listing().into()),
        _ if store.cold_object.as_deref() == Some(uri.path()) => {
            let error = "<Error><Code>InvalidObjectState</Code></Error>";
            (StatusCode::FORBIDDEN, error.into())
        }
        _ if store.denial.is_some() => {
            let error = format!("<Error><Code>{}</Code></Error>", store.denial.unwrap());
            (StatusCode::FORBIDDEN, error.into())
        }
        _ => match store.objects.get(uri.path()) {
            Some(content) => (StatusCode::OK, content.clone()),
            None => (StatusCode::NOT_FOUND, Bytes::new()),
        },
    };
    (
        status,
        [("etag", "\"1\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")],
        body,
    )
}

struct Mock {
    store: Shared,
    section: BackupSection,
    dir: tempfile::TempDir,
}

impl Mock {
    #[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
    async fn start() -> Self {
        conclave_net::install_crypto_provider();
        let role = r#"{"AccessKeyId": "ROLEKEY", "SecretAccessKey": "s", "Token": "role token",
            "Expiration": "2999-01-01T00:00:00Z"}"#;
        let store = Shared::default();
        let router = Router::new()
            .route("/latest/api/token", put(async || "metadata token"))
            .route("/latest/meta-data/iam/security-credentials/", get(async || "manager"))
            .route(
                "/latest/meta-data/iam/security-credentials/manager",
                get(async move || role),
            )
            .fallback(respond)
            .with_state(Arc::clone(&store));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let section = crate::s3::section(format!("http://{}", listener.local_addr().unwrap()), dir.path());
        Tasks::new("test").spawn("mock", async move { axum::serve(listener, router).await });
        Self { store, section, dir }
    }

    fn assert_signed_with(&self, key: &str, token: &str) {
        let headers = &self.store.lock().last_headers;
        let authorization = headers["authorization"].to_str().unwrap();
        assert!(authorization.contains(&format!("Credential={key}/")), "{authorization}");
        assert_eq!(headers["x-amz-security-token"], token);
    }
}

#[tokio::test]
async fn rotated_temporary_credentials_are_used_without_a_restart() {
    let mut mock = Mock::start().await;
    let key_file = mock.dir.path().join("key");
    let token_file = mock.dir.path().join("token");
    mock.section.s3.access_key_id_file = Some(key_file.clone());
    mock.section.s3.session_token_file = Some(token_file.clone());
    let target = BackupTarget::new(&mock.section).unwrap();
    let error = target.open().await.unwrap_err().to_string();
    assert!(error.contains("backup.s3.access_key_id_file"), "{error}");
    for (key, token) in [("FIRST", "first token"), ("SECOND", "second token")] {
        std::fs::write(&key_file, key).unwrap();
        std::fs::write(&token_file, format!("{token}\n")).unwrap();
        target.open().await.unwrap();
        mock.assert_signed_with(key, token);
    }
}

#[tokio::test]
async fn role_credentials_come_from_the_metadata_service() {
    let mut mock = Mock::start().await;
    // These variables would send the request somewhere else than to the mock.
    let variables = [
        "AWS_ROLE_ARN",
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    ];
    assert!(
        variables.iter().all(|name| std::env::var_os(name).is_none()),
        "unset {variables:?}"
    );
    let endpoint = mock.section.s3.endpoint.clone();
    mock.section.s3 = S3Section {
        endpoint: endpoint.clone(),
        allow_http: true,
        use_role: true,
        metadata_endpoint: endpoint,
        ..S3Section::default()
    };
    BackupTarget::new(&mock.section).unwrap().open().await.unwrap();
    mock.assert_signed_with("ROLEKEY", "role token");
}

#[tokio::test]
async fn a_store_that_lacks_features_is_rejected_with_their_names() {
    let mock = Mock::start().await;
    let target = BackupTarget::new(&mock.section).unwrap();
    let cluster_key = ClusterKey::generate().unwrap();
    for (status, reason) in [
        (None, "overwrote an existing object"),
        (Some(StatusCode::NOT_IMPLEMENTED), "501"),
    ] {
        mock.store.lock().conditional_status = status;
        let error = target.adopt(user(&cluster_key, "7")).await.unwrap_err().to_string();
        for expected in [
            "does not support conditional writes",
            reason,
            "does not support listing",
        ] {
            assert!(error.contains(expected), "{error}");
        }
    }
    let writes = &mock.store.lock().writes;
    assert!(
        writes.iter().all(|(name, _)| name.contains("target.check-")),
        "{writes:?}"
    );
}

#[tokio::test]
async fn writes_have_the_encryption_headers_and_objects_are_deleted_singly() {
    let mut mock = Mock::start().await;
    mock.store.lock().can_list = true;
    mock.section.s3.server_side_encryption = Some("aws:kms".into());
    mock.section.s3.kms_key_id = Some("backup-key".into());
    let target = BackupTarget::new(&mock.section).unwrap();
    let cluster_key = ClusterKey::generate().unwrap();
    // The check of the store writes and deletes an object before it reports the mock's missing features.
    target.adopt(user(&cluster_key, "7")).await.unwrap_err();
    let store = mock.store.lock();
    assert!(!store.writes.is_empty());
    for (_, headers) in &store.writes {
        assert_eq!(headers["x-amz-server-side-encryption"], "aws:kms");
        assert_eq!(headers["x-amz-server-side-encryption-aws-kms-key-id"], "backup-key");
        assert!(headers["user-agent"].as_bytes().starts_with(b"conclave/"));
    }
    assert!(store.objects.is_empty(), "{:?}", store.objects);
}

#[tokio::test]
async fn an_object_in_cold_storage_counts_as_damaged_but_a_denied_one_does_not() {
    let mock = Mock::start().await;
    let repository = BackupTarget::new(&mock.section).unwrap().open().await.unwrap();
    for (code, is_damaged) in [("InvalidObjectState", true), ("AccessDenied", false)] {
        mock.store.lock().denial = Some(code);
        let error = repository.owner("7").await.unwrap_err();
        assert_eq!(
            matches!(error, conclave_backup::BackupError::Damaged { .. }),
            is_damaged,
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_backup_in_cold_storage_is_neither_restored_nor_kept_in_place_of_a_readable_one() {
    let mock = Mock::start().await;
    let repository = BackupTarget::new(&mock.section).unwrap().open().await.unwrap();
    let prefix = mock.section.target.trim_start_matches("s3:/");
    let ids = ["20260101T000000Z", "20260102T000000Z"];
    for (day, id) in (1..).zip(ids) {
        let time = format!("2026-01-0{day}T00:00:00Z");
        let manifest = serde_json::json!({
            "version": 1, "id": id, "system_id": "7", "cluster_id": "cluster", "made_by": "node1",
            "postgres_version": "15", "began_at": time, "ended_at": time, "timeline": 1,
            "start_lsn": format!("0/{day}000028"), "end_lsn": format!("0/{day}000100"), "bytes": 1,
            "parts": [{"name": "data.0000", "bytes": 1, "sha256": ""}],
        });
        let mut store = mock.store.lock();
        let part = format!("{prefix}/7/base/{id}/data.0000");
        store.objects.insert(
            format!("{prefix}/7/base/{id}/manifest.json"),
            manifest.to_string().into(),
        );
        store.objects.insert(part.clone(), "x".into());
        store.cold_object = Some(part);
        store.can_list = true;
    }
    let claim = format!("{prefix}/7/owner.json");
    mock.store
        .lock()
        .objects
        .insert(claim, r#"{"owner": "cluster"}"#.into());
    let contents = repository.contents("7").await.unwrap();
    assert_eq!(Vec::from_iter(contents.inventory.backups.keys()), [ids[0]]);
    assert!(contents.unusable[ids[1]].to_string().contains("cold storage"));
    let pruned = conclave_backup::prune(&repository, "7", "cluster", KEEP_ONE)
        .await
        .unwrap();
    assert_eq!(pruned.backups, [""; 0]);
}
