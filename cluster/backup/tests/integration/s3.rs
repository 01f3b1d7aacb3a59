//! Targets in real S3 servers.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use conclave_backup::BackupTarget;
use conclave_backup::wal::{Segment, SegmentSize};
use conclave_config::{BackupSection, S3Section};
use conclave_net::{CertificateAuthority, HttpsClient, new_key_and_request};
use conclave_runtime::Tasks;
use conclave_testkit::{TestServer, free_port};
use rand::{RngCore, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::roundtrip::round_trip;
use crate::{adopt, with_passphrase};

const BUCKET: &str = "backups";
const TARGET: &str = "s3://backups/conclave/one";

/// A moto S3 server, which `deploy/test` installs. The process is killed on drop.
struct TestS3 {
    _server: TestServer,
    port: u16,
    dir: tempfile::TempDir,
    /// The CA that signed the server's certificate, if the server uses TLS.
    ca_file: Option<PathBuf>,
}

impl TestS3 {
    async fn start() -> Self {
        Self::launch(tempfile::tempdir().unwrap(), None).await
    }

    /// Starts the server with TLS and a certificate from a private CA.
    async fn start_tls() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::create("elsewhere").unwrap();
        let (key, request) = new_key_and_request("s3").unwrap();
        let certificate = ca.sign(&request, "elsewhere", 1, "s3", "127.0.0.1").unwrap();
        let ca_file = dir.path().join("ca.pem");
        std::fs::write(&ca_file, ca.certificate_pem()).unwrap();
        std::fs::write(dir.path().join("key.pem"), key).unwrap();
        std::fs::write(dir.path().join("certificate.pem"), certificate).unwrap();
        Self::launch(dir, Some(ca_file)).await
    }

    async fn launch(dir: tempfile::TempDir, ca_file: Option<PathBuf>) -> Self {
        conclave_net::install_crypto_provider();
        let cache = std::env::var_os("XDG_CACHE_HOME").map_or_else(
            || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache"),
            PathBuf::from,
        );
        let program = cache.join("conclave/moto-5.2.5/bin/moto_server");
        assert!(
            program.exists(),
            "{} is missing: `deploy/test` installs it",
            program.display()
        );
        let port = free_port();
        let mut command = Command::new(program);
        command.args(["--host", "127.0.0.1", "--port", &port.to_string()]);
        if ca_file.is_some() {
            command.arg("--ssl-cert").arg(dir.path().join("certificate.pem"));
            command.arg("--ssl-key").arg(dir.path().join("key.pem"));
        }
        let started = Self {
            _server: TestServer::listening(command.stderr(Stdio::null()), port),
            port,
            dir,
            ca_file,
        };
        started.create_bucket().await;
        started
    }

    fn endpoint(&self) -> String {
        let scheme = if self.ca_file.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.port)
    }

    /// Creates the bucket. The server accepts any signature.
    async fn create_bucket(&self) {
        let client = HttpsClient::for_external(self.ca_file.as_deref(), self.ca_file.is_none()).unwrap();
        let request = http::Request::put(format!("{}/{BUCKET}", self.endpoint()))
            .header(
                "Authorization",
                "AWS4-HMAC-SHA256 Credential=key/20260101/us-east-1/s3/aws4_request, SignedHeaders=host, Signature=0",
            )
            .body(http_body_util::Full::default())
            .unwrap();
        let response = client.send(request, Duration::from_secs(20)).await.unwrap();
        assert_eq!(response.status, 200);
    }

    fn section(&self) -> BackupSection {
        let mut section = section(self.endpoint(), self.dir.path());
        section.s3.ca_file.clone_from(&self.ca_file);
        section.s3.allow_http = self.ca_file.is_none();
        section
    }
}

/// Returns the section for a store without TLS. The secret key is stored in `dir`.
pub(crate) fn section(endpoint: String, dir: &std::path::Path) -> BackupSection {
    let secret = dir.join("secret");
    std::fs::write(&secret, "secret\n").unwrap();
    let s3 = S3Section {
        endpoint: Some(endpoint),
        access_key_id: "key".into(),
        secret_access_key_file: secret,
        allow_http: true,
        ..S3Section::default()
    };
    BackupSection {
        s3,
        ..with_passphrase(BackupSection::new(TARGET), dir)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn database_is_restored_from_s3() {
    let s3 = TestS3::start().await;
    round_trip(&s3.section()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_client_uses_tls_and_verifies_the_certificate() {
    let s3 = TestS3::start_tls().await;
    assert_eq!(adopt(&s3.section(), "7").await.databases().await.unwrap(), ["7"]);

    let other = s3.dir.path().join("other.pem");
    let ca = CertificateAuthority::create("another").unwrap();
    std::fs::write(&other, ca.certificate_pem()).unwrap();
    let section = s3.section();
    let assert_rejected = async |ca_file: Option<PathBuf>| {
        let mut section = section.clone();
        section.s3.ca_file = ca_file;
        let opening = async { BackupTarget::new(&section)?.open().await };
        let error = opening.await.unwrap_err().to_string();
        assert!(error.contains("certificate"), "{error}");
    };
    let not_a_certificate = s3.dir.path().join("secret");
    tokio::join!(
        assert_rejected(Some(other)),
        assert_rejected(None),
        assert_rejected(Some(not_a_certificate))
    );
}

/// Unlike moto, SeaweedFS verifies signatures.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs SeaweedFS: deploy/test --extended backups"]
async fn database_is_restored_from_seaweedfs() {
    conclave_net::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    let credentials = serde_json::json!([{"accessKey": "key", "secretKey": "secret"}]);
    let identity = serde_json::json!({"name": "conclave", "credentials": credentials, "actions": ["Admin"]});
    let identities = dir.path().join("s3.json");
    std::fs::write(&identities, serde_json::json!({"identities": [identity]}).to_string()).unwrap();
    let port = free_port();
    let mut command = Command::new("weed");
    command.args([
        "server",
        "-s3",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-s3.port.iceberg=0",
    ]);
    command.args([
        "-master.volumeSizeLimitMB=64",
        "-volume.max=50",
        "-master.telemetry=false",
    ]);
    command.arg(format!("-dir={}", dir.path().display()));
    command.arg(format!("-s3.config={}", identities.display()));
    command.args([format!("-s3.port={port}"), format!("-s3.port.grpc={}", free_port())]);
    let _server = TestServer::listening(command.stderr(Stdio::null()), port);
    let endpoint = format!("http://127.0.0.1:{port}");
    let created = Command::new("curl")
        .args([
            "-fsS",
            "--noproxy",
            "*",
            "--retry",
            "10",
            "--retry-all-errors",
            "-X",
            "PUT",
        ])
        .args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "key:secret"])
        .args([
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
            &format!("{endpoint}/{BUCKET}"),
        ])
        .output();
    assert!(created.as_ref().unwrap().status.success(), "{created:?}");

    let section = section(endpoint, dir.path());
    let target = BackupTarget::new(&section).unwrap();
    assert_eq!(target.missing_features().await.unwrap(), []);
    round_trip(&section).await;
    std::fs::write(&section.s3.secret_access_key_file, "wrong").unwrap();
    let error = target.open().await.unwrap_err().to_string();
    assert!(error.contains("403"), "{error}");
}

/// Forwards connections to a port, and limits their uploads to 1 Mbit/s.
#[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
async fn start_slow_link(port: u16, tasks: &Tasks) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let forward = async move |client: TcpStream| {
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_server, mut to_server) = TcpStream::connect(("127.0.0.1", port)).await?.into_split();
        let uploading = async {
            let mut piece = [0; 12_500];
            while let length @ 1.. = from_client.read(&mut piece).await? {
                to_server.write_all(&piece[..length]).await?;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Ok(0)
        };
        tokio::select! {
            closed = uploading => closed,
            closed = tokio::io::copy(&mut from_server, &mut to_client) => closed,
        }
    };
    let connections = tasks.clone();
    tasks.spawn("slow link", async move {
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn("slow connection", async move { forward(client).await });
        }
    });
    endpoint
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than two minutes: deploy/test --extended backups"]
async fn the_largest_object_is_uploaded_over_a_slow_link() {
    let s3 = TestS3::start().await;
    let tasks = Tasks::new("test");
    let repository = adopt(&section(start_slow_link(s3.port, &tasks).await, s3.dir.path()), "7").await;
    let mut content = vec![0; usize::try_from(SegmentSize::LARGE.bytes()).unwrap()];
    rand::rngs::StdRng::seed_from_u64(1).fill_bytes(&mut content);
    let content = Bytes::from(content);
    let segment = Segment {
        number: 1,
        timeline: 1,
        size: SegmentSize::LARGE,
    };
    repository.put_segment("7", segment, content.clone()).await.unwrap();
    assert!(repository.segment("7", segment).await.unwrap() == content);
}
