//! Test nodes, each on its own runtime, and a client for the Consul API.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::NodePorts;
use conclave_cluster_state::settings::COPYING_FILES;
use conclave_consensus::{
    AdminClient, BootstrapOptions, Consensus, JoinOptions, Profile, StartOptions, bootstrap_cluster, identity_dir,
    join, start,
};
use conclave_consul_api::{ConsulApi, ConsulApiOptions, token};
use conclave_net::{HttpsClient, NodeIdentity, ServerTls, install_crypto_provider, serve};
use conclave_runtime::Tasks;
use conclave_status_api::StatusApi;
use conclave_testkit::{wait_for_value, wait_until_async};
use http::HeaderMap;
use http_body_util::{BodyExt, Full};
use serde_json::Value;
use tokio::net::TcpListener;

pub(crate) const DEADLINE: Duration = Duration::from_secs(30);
/// Timeout for one request. It is longer than the blocking queries in the tests are expected to wait.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A test node. Dropping its runtime stops it as if its process had been killed.
pub(crate) struct Node {
    runtime: Option<tokio::runtime::Runtime>,
    pub(crate) consensus: Consensus,
    dir: PathBuf,
    pub(crate) peer: u16,
    pub(crate) status: u16,
}

/// A node's listeners. They are bound up front, so that no other process can take the ports.
struct Listeners {
    peer: std::net::TcpListener,
    status: std::net::TcpListener,
    files: std::net::TcpListener,
}

impl Listeners {
    fn bind() -> Self {
        let bind = || {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            listener
        };
        Self {
            peer: bind(),
            status: bind(),
            files: bind(),
        }
    }

    fn ports(&self) -> (u16, u16) {
        let port = |listener: &std::net::TcpListener| listener.local_addr().unwrap().port();
        (port(&self.peer), port(&self.status))
    }

    fn node_ports(&self) -> NodePorts {
        let (peer, status) = self.ports();
        NodePorts {
            peer,
            status,
            files: self.files.local_addr().unwrap().port(),
            ..NodePorts::default()
        }
    }
}

impl Node {
    fn start(dir: PathBuf, listeners: Listeners) -> Self {
        let (peer, status) = listeners.ports();
        // `block_on` cannot be called inside another runtime, so the node starts on a separate thread.
        let started = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .unwrap();
            let data_dir = dir.clone();
            let consensus = runtime.block_on(async move {
                let tasks = Tasks::new("node");
                let identity = NodeIdentity::load(&identity_dir(&data_dir)).unwrap();
                let options = StartOptions {
                    data_dir,
                    identity: identity.clone(),
                    peer_address: format!("127.0.0.1:{peer}"),
                    profile: Profile::Cautious,
                    report: Arc::new(report),
                };
                let (consensus, routes) = start(options, &tasks).await.unwrap();
                let registry = prometheus::Registry::new();
                let status_api = StatusApi::start(&consensus, registry.clone(), &tasks).unwrap();
                let api_options = ConsulApiOptions {
                    removal_check: None,
                    status: status_api.collector(),
                    registry,
                    identity: identity.clone(),
                    session_ttl_min: Duration::from_secs(1).into(),
                };
                let (api, peer_routes) = ConsulApi::start(api_options, &consensus, &tasks).unwrap();
                let listen = |listener| TcpListener::from_std(listener).unwrap();
                let peer_tls = ServerTls::for_peers_and_joiners(&identity).unwrap();
                serve(
                    &tasks,
                    "files",
                    listen(listeners.files),
                    peer_tls.clone(),
                    file_service(),
                );
                let routes = routes.merge(peer_routes).into_router();
                serve(&tasks, "peers", listen(listeners.peer), peer_tls, routes);
                let tls = ServerTls::for_users_and_peers(&identity).unwrap();
                let router = status_api.router().fallback_service(api.router());
                serve(&tasks, "status", listen(listeners.status), tls, router);
                std::mem::forget(tasks);
                consensus
            });
            Self {
                runtime: Some(runtime),
                consensus,
                dir,
                peer,
                status,
            }
        });
        started.join().unwrap()
    }

    pub(crate) fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    pub(crate) fn client(&self) -> Client {
        let identity = NodeIdentity::load(&identity_dir(&self.dir)).unwrap();
        Client {
            https: HttpsClient::trusting(&identity.ca_bundle).unwrap(),
            base: format!("https://127.0.0.1:{}", self.status),
            token: Some(token(&identity)),
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.consensus.leadership().borrow().is_leader
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A test cluster in a temporary directory that is removed on drop.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    _dir: tempfile::TempDir,
}

impl Cluster {
    /// Starts a single-node cluster and waits until it is ready.
    pub(crate) async fn single_node() -> Self {
        Self::with_nodes(1).await
    }

    pub(crate) async fn with_nodes(count: usize) -> Self {
        install_crypto_provider();
        let dir = tempfile::tempdir().unwrap();
        let mut nodes = vec![bootstrap_node(dir.path())];
        wait_until_async("the cluster bootstrap", || {
            let state = nodes[0].consensus.state().borrow().clone();
            state.facts().is_some() && nodes[0].is_leader()
        })
        .await;
        for number in 2..=count {
            nodes.push(join_node(dir.path(), &nodes[0], number).await);
        }
        wait_until_async("the convergence of the membership", || {
            nodes.iter().all(|node| {
                let voters = node.consensus.voters().map_or(0, |voters| voters.len());
                let node_count = node.consensus.state().borrow().nodes().len();
                voters == count && node_count == count && node.consensus.leadership().borrow().has_quorum
            })
        })
        .await;
        Self { nodes, _dir: dir }
    }

    pub(crate) fn client(&self) -> Client {
        self.nodes[0].client()
    }

    pub(crate) fn leader(&self) -> usize {
        self.nodes
            .iter()
            .position(Node::is_leader)
            .expect("the cluster has a leader")
    }
}

fn bootstrap_node(root: &Path) -> Node {
    let dir = root.join("node1");
    let listeners = Listeners::bind();
    bootstrap_cluster(&BootstrapOptions {
        data_dir: dir.clone(),
        node_name: "node1".into(),
        address: "127.0.0.1".into(),
        ports: listeners.node_ports(),
        settings: std::collections::BTreeMap::new(),
    })
    .unwrap();
    Node::start(dir, listeners)
}

async fn join_node(root: &Path, first: &Node, number: usize) -> Node {
    let dir = root.join(format!("node{number}"));
    let listeners = Listeners::bind();
    let identity = NodeIdentity::load(&identity_dir(&first.dir)).unwrap();
    let admin = AdminClient::new(identity, "127.0.0.1", first.peer).unwrap();
    let token = admin.create_join_token(Duration::from_secs(60)).await.unwrap();
    let joined = join(&JoinOptions {
        replaces: None,
        data_dir: dir.clone(),
        node_name: format!("node{number}"),
        address: "127.0.0.1".into(),
        ports: listeners.node_ports(),
        token: token.into(),
        peer: format!("127.0.0.1:{}", first.peer),
    })
    .await
    .unwrap();
    // These nodes have no files to copy.
    admin.propose(COPYING_FILES.of(joined.node_id).clear()).await.unwrap();
    Node::start(dir, listeners)
}

/// Polls `path` until the response satisfies `predicate`.
pub(crate) async fn wait_for_response(
    client: &Client,
    path: &str,
    description: &str,
    predicate: impl Fn(&TestResponse) -> bool,
) -> TestResponse {
    wait_for_value(description, || client.get(path), predicate).await
}

/// A client for one node.
#[derive(Clone)]
pub(crate) struct Client {
    https: HttpsClient,
    base: String,
    pub(crate) token: Option<String>,
}

/// An HTTP response.
#[derive(Debug, Clone)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl TestResponse {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("no JSON: {self:?}"))
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    pub(crate) fn index(&self) -> u64 {
        self.header("x-consul-index").parse().unwrap()
    }
}

impl Client {
    pub(crate) async fn try_send(&self, method: &str, path: &str, body: &[u8]) -> Result<TestResponse, String> {
        let mut request = http::Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.base));
        if let Some(token) = &self.token {
            request = request.header("x-consul-token", token);
        }
        let request = request.body(Full::new(Bytes::copy_from_slice(body))).unwrap();
        let response = self
            .https
            .send(request, REQUEST_TIMEOUT)
            .await
            .map_err(|error| error.to_string())?;
        Ok(TestResponse {
            status: response.status,
            headers: response.headers,
            body: response.body,
        })
    }

    /// Sends a GET request, and does not read the body of the response.
    pub(crate) async fn open(&self, path: &str) -> http::Response<impl Sized + use<>> {
        let request = http::Request::get(format!("{}{path}", self.base));
        let request = request.header("x-consul-token", self.token.as_deref().unwrap());
        let request = request.body(Full::default()).unwrap();
        self.https.send_streaming(request, DEADLINE).await.unwrap()
    }

    /// Reads a stream until its content includes `expected`.
    pub(crate) async fn read_stream_until(&self, path: &str, expected: &str) -> String {
        use http_body_util::BodyExt;
        let request = http::Request::get(format!("{}{path}", self.base))
            .body(Full::default())
            .unwrap();
        let mut body = self.https.send_streaming(request, DEADLINE).await.unwrap().into_body();
        let mut text = String::new();
        let reading = async {
            while !text.contains(expected) {
                let frame = body.frame().await.expect("the stream stays open").unwrap();
                text += &String::from_utf8_lossy(frame.data_ref().map_or(b"".as_slice(), |data| data));
            }
        };
        tokio::time::timeout(DEADLINE, reading)
            .await
            .unwrap_or_else(|_| panic!("the stream did not contain {expected}"));
        text
    }

    pub(crate) async fn send(&self, method: &str, path: &str, body: impl AsRef<[u8]>) -> TestResponse {
        self.try_send(method, path, body.as_ref()).await.unwrap()
    }

    pub(crate) async fn get(&self, path: &str) -> TestResponse {
        self.send("GET", path, "").await
    }

    pub(crate) async fn put(&self, path: &str, body: impl AsRef<[u8]>) -> TestResponse {
        self.send("PUT", path, body).await
    }

    pub(crate) async fn delete(&self, path: &str) -> TestResponse {
        self.send("DELETE", path, "").await
    }

    /// Sends a write and returns its result, `true` or `false`.
    pub(crate) async fn write(&self, path: &str, body: &str) -> bool {
        let response = self.put(path, body).await;
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response.json().as_bool().unwrap()
    }

    pub(crate) async fn create_session(&self, body: &str) -> String {
        let response = self.put("/v1/session/create", body).await;
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()["ID"].as_str().unwrap().to_owned()
    }

    /// Returns the entry of a key.
    pub(crate) async fn entry(&self, key: &str) -> Value {
        let response = self.get(&format!("/v1/kv/{key}")).await;
        assert_eq!(response.status, 200, "{key}: {}", response.text());
        response.json()[0].clone()
    }
}

/// Returns a file service that passes the check which precedes the removal of a peer.
fn file_service() -> axum::Router {
    let check = || async {
        // This gRPC frame holds an empty `CheckReply`, which counts no damaged files.
        let frame = Full::new(Bytes::from_static(&[0; 5]));
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let body = axum::body::Body::new(frame.with_trailers(async { Some(Ok(trailers)) }));
        ([(http::header::CONTENT_TYPE, "application/grpc")], body)
    };
    axum::Router::new().route("/conclave.files.v1.Operator/Check", axum::routing::post(check))
}

/// Returns the health report of a node that lacks no files, which the removal of a peer requires.
fn report() -> Value {
    let mut report = conclave_status::example::report(1);
    report.clock = conclave_runtime::clock::now();
    report.parts.files = conclave_status::example::component(Default::default());
    let mut report = serde_json::json!(report);
    report["parts"].as_object_mut().unwrap().remove("postgres");
    report
}
