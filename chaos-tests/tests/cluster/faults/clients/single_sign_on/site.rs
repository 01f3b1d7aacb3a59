//! A cluster behind a load balancer, a real identity provider on another site, and a browser.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use conclave_chaos_tests::{TestCluster, cached, package_dir};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::console::browser::Browser;

const PROVIDER_ADDRESS: &str = "127.0.0.201";
const BALANCER_ADDRESS: &str = "127.0.0.202";
const CREATE_CERTIFICATES: &str = "
    create() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \"$@\"; }
    create -subj /CN=authority -keyout ca.key -out ca.pem
    create -subj /CN=provider -keyout key.pem -out certificate.pem -CA ca.pem -CAkey ca.key \
        -addext subjectAltName=IP:$0 -addext basicConstraints=CA:FALSE";

pub(super) struct Site {
    pub(super) test: TestCluster,
    pub(super) browser: Browser,
    pub(super) public_url: String,
    pub(super) provider_dir: PathBuf,
    provider: Child,
    backend: watch::Sender<SocketAddr>,
    _balancer: JoinSet<()>,
}

impl Drop for Site {
    fn drop(&mut self) {
        self.stop_provider();
    }
}

fn rest_address(test: &TestCluster, node: u8) -> SocketAddr {
    SocketAddr::new(
        test.cluster.node(node).address.parse().unwrap(),
        test.cluster.rest_port(),
    )
}

/// Forwards each new connection to the current backend.
async fn balance(listener: TcpListener, backend: watch::Receiver<SocketAddr>) {
    let mut connections = JoinSet::new();
    loop {
        let (mut client, _) = listener.accept().await.unwrap();
        let address = *backend.borrow();
        connections.spawn(async move {
            let mut server = TcpStream::connect(address).await?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
}

impl Site {
    /// Enables single sign-on. The provider's group `Developers` has the role `user` in the default tenant.
    pub(super) async fn start(nodes: u8) -> Self {
        let test = TestCluster::minimal(nodes).await;
        let listener = TcpListener::bind((BALANCER_ADDRESS, 0)).await.unwrap();
        let public_url = format!("https://{}", listener.local_addr().unwrap());
        let (backend, current_backend) = watch::channel(rest_address(&test, 1));
        let mut balancer = JoinSet::new();
        balancer.spawn(balance(listener, current_backend));

        let provider_dir = test.dir().join("provider");
        std::fs::create_dir(&provider_dir).unwrap();
        let mut openssl = Command::new("sh");
        openssl.args(["-ec", CREATE_CERTIFICATES, PROVIDER_ADDRESS]);
        let created = openssl.current_dir(&provider_dir).output().unwrap();
        assert!(created.status.success(), "{created:?}");
        let mut node = Command::new("node");
        node.arg(package_dir().join("clients/oidc_provider.cjs"))
            .arg(&provider_dir);
        node.args([PROVIDER_ADDRESS, &format!("{public_url}/console/oidc/callback")]);
        node.env("NODE_PATH", cached("console-tools/node_modules"));
        let mut provider = node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(provider.stdout.as_mut().unwrap())
            .lines()
            .map(Result::unwrap);
        let issuer = lines
            .find(|line| line.starts_with("https://"))
            .expect("the provider did not start");

        let api = test.api(1);
        let settings = json!({
            "issuer": issuer, "client_id": "conclave", "client_secret": "the client secret", "public_url": public_url,
            "ca_cert": std::fs::read_to_string(provider_dir.join("ca.pem")).unwrap(), "token_hours": 24,
        });
        let stored = api.send("PUT /oidc", settings).await;
        assert!(!stored.to_string().contains("the client secret"), "{stored}");
        let group = json!({"group_name": "developers", "role": "default", "oidc_group": "Developers"});
        api.send("POST /user-groups", group).await;
        let role = json!({"group_name": "developers", "tenant_name": "default_tenant", "role": "user"});
        api.send("PUT /tenants/user-groups", role).await;
        Self {
            test,
            browser: Browser::start(),
            public_url,
            provider_dir,
            provider,
            backend,
            _balancer: balancer,
        }
    }

    pub(super) fn stop_provider(&mut self) {
        // This closes its standard input, on which it exits.
        self.provider.wait().unwrap();
    }

    pub(super) fn send_connections_to(&self, node: u8) {
        self.backend.send_replace(rest_address(&self.test, node));
    }

    /// Makes this person the provider's only one.
    pub(super) fn set_person(&self, subject: &str, name: &str, groups: Value) {
        let accounts = json!({subject: {"preferred_username": name, "groups": groups}});
        std::fs::write(self.provider_dir.join("accounts.json"), accounts.to_string()).unwrap();
    }

    pub(super) fn clear_cookies(&self) {
        let code = "await page.goto('about:blank'); await page.context().clearCookies()";
        self.browser.run(code, &[]);
    }

    /// Follows the login page's link from a page of the console. Returns the address of the provider's form.
    pub(super) fn begin_login(&self, console_url: &str) -> String {
        self.browser
            .goto(&format!("{console_url}/console/tenants/default_tenant/deployments"));
        self.browser.screenshot_into("CONCLAVE_ALL_PICTURES", "single-sign-on");
        self.browser.click("#sso");
        self.browser.wait_for_text("h1", "Provider");
        self.browser.run("return page.url()", &[]).as_str().unwrap().to_owned()
    }

    /// Starts a new browser session, and submits the provider's form.
    pub(super) fn log_in(&self, subject: &str) {
        self.clear_cookies();
        self.begin_login(&self.public_url);
        self.browser.fill_and_submit("#subject", subject);
    }

    /// Waits for the page at which the login began.
    pub(super) fn assert_logged_in(&self, name: &str) {
        self.browser.wait_for_text("h1", "Deployments");
        self.browser.wait_for_text("header", name);
    }
}
