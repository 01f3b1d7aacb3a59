//! The Syncthing benchmark subject: three instances of Debian's Syncthing that share one directory.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_chaos_tests::poll_until;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::subject::{FILES_PORT, NODES, Subject, WAIT_TIMEOUT, WriteMethod};
use crate::visible::{ExpectedContent, ExpectedFile, wait_until_visible};

const PROGRAM: &str = "syncthing";
const REST_PORT: u16 = 8384;
const API_KEY: &str = "bench";
const SHARE_ID: &str = "bench";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The method by which Syncthing detects changes on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeDetection {
    /// The file watcher, which debounces events.
    Watcher {
        /// The debounce delay in seconds. The minimum is 1.
        delay_s: u32,
    },
    /// An API call that triggers an immediate scan. This is unrealistic after every change, but it isolates the
    /// transfer time.
    ExplicitScan,
}

/// The Syncthing instances. Dropping this value stops them.
pub struct Syncthing {
    name: String,
    version: String,
    detection: ChangeDetection,
    dir: PathBuf,
    first_address: Ipv4Addr,
    instances: Vec<Child>,
}

impl Syncthing {
    /// Starts the instances and waits until files replicate.
    pub async fn start(dir: &Path, first_address: Ipv4Addr, detection: ChangeDetection) -> Result<Self> {
        let name = match detection {
            ChangeDetection::Watcher { delay_s: 10 } => "Syncthing, default settings".to_owned(),
            ChangeDetection::Watcher { delay_s } => format!("Syncthing, watcher delay {delay_s} s"),
            ChangeDetection::ExplicitScan => "Syncthing, told to scan after each change".to_owned(),
        };
        let version_output = output(Command::new(PROGRAM).arg("--version"))?;
        let version: Vec<&str> = version_output.split_whitespace().take(2).collect();
        let mut syncthing = Self {
            name,
            version: version.join(" "),
            detection,
            dir: dir.to_owned(),
            first_address,
            instances: Vec::new(),
        };
        syncthing.configure()?;
        for node in NODES {
            let instance = syncthing.start_instance(node)?;
            syncthing.instances.push(instance);
        }
        let outcome = syncthing.warm_up().await;
        if outcome.is_err() {
            for node in NODES {
                let log = std::fs::read_to_string(syncthing.home(node).join("log")).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("{}", lines[lines.len().saturating_sub(20)..].join("\n"));
            }
        }
        outcome?;
        Ok(syncthing)
    }

    fn home(&self, node: u8) -> PathBuf {
        self.dir.join(format!("home{node}"))
    }

    fn address(&self, node: u8) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.first_address.to_bits() + u32::from(node) - 1)
    }

    fn configure(&self) -> Result<()> {
        let mut ids = Vec::new();
        for node in NODES {
            let home = format!("--home={}", self.home(node).display());
            let flags = ["generate", "--no-default-folder", "--skip-port-probing"];
            output(Command::new(PROGRAM).args(flags).arg(&home))?;
            let id = output(Command::new(PROGRAM).args(["--device-id", &home]))?;
            ids.push(id.trim().to_owned());
            // Without this marker, Syncthing treats the directory as an unmounted disk.
            std::fs::create_dir_all(self.dir(node).join(".stfolder"))?;
        }
        let delay_s = match self.detection {
            ChangeDetection::Watcher { delay_s } => delay_s,
            ChangeDetection::ExplicitScan => 10,
        };
        for node in NODES {
            let file = self.home(node).join("config.xml");
            let generated = std::fs::read_to_string(&file)?;
            let peers: Vec<Peer<'_>> = NODES
                .iter()
                .zip(&ids)
                .map(|(node, id)| Peer {
                    id,
                    address: self.address(*node),
                })
                .collect();
            let edited = configuration(&generated, &self.dir(node), delay_s, self.address(node), &peers);
            std::fs::write(file, edited.context("the generated configuration is not as expected")?)?;
        }
        Ok(())
    }

    /// Stops all instances. Each consists of a monitor process and its child. On SIGTERM, the monitor waits for the
    /// child to exit.
    fn stop_instances(&mut self) -> Result<()> {
        for instance in &self.instances {
            kill(Pid::from_raw(i32::try_from(instance.id())?), Signal::SIGTERM)?;
        }
        for mut instance in self.instances.drain(..) {
            let since = Instant::now();
            while instance.try_wait()?.is_none() {
                ensure!(
                    since.elapsed() < WAIT_TIMEOUT,
                    "process {} does not stop",
                    instance.id()
                );
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok(())
    }

    fn start_instance(&self, node: u8) -> Result<Child> {
        let home = self.home(node);
        let log = File::create(home.join("log"))?;
        let flags = ["serve", "--no-browser", "--no-restart", "--no-upgrade", "--logfile=-"];
        Command::new(PROGRAM)
            .args(flags)
            .arg(format!("--home={}", home.display()))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("start syncthing")
    }

    /// Waits until all instances are connected, then replicates one file from each.
    async fn warm_up(&self) -> Result<()> {
        for node in NODES {
            let connected = || async {
                let response = self.api_request(node, "GET", "/rest/system/connections").await.ok()?;
                let others = response["connections"].as_object()?.values();
                (others.filter(|other| other["connected"] == true).count() == NODES.len() - 1).then_some(())
            };
            poll_until(WAIT_TIMEOUT, connected)
                .await
                .context("the Syncthing instances did not connect to each other")?;
        }
        let mut expected = Vec::new();
        let since = Instant::now();
        for node in NODES {
            let name = format!("warm-up-{node}");
            std::fs::write(self.dir(node).join(&name), b"warm")?;
            self.notify_change(node).await?;
            expected.extend(NODES.map(|node| ExpectedFile {
                path: self.dir(node).join(&name),
                content: ExpectedContent::Bytes(b"warm".to_vec()),
            }));
        }
        tokio::task::spawn_blocking(move || wait_until_visible(expected, since, WAIT_TIMEOUT)).await??;
        Ok(())
    }

    async fn api_request(&self, node: u8, method: &str, path: &str) -> Result<Value> {
        let exchange = async {
            let mut stream = TcpStream::connect((self.address(node), REST_PORT)).await?;
            let address = self.address(node);
            // The request uses HTTP/1.0 so that the response is not chunked.
            let request =
                format!("{method} {path} HTTP/1.0\r\nHost: {address}:{REST_PORT}\r\nX-API-Key: {API_KEY}\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let mut response = Vec::new();
            stream.read_to_end(&mut response).await?;
            anyhow::Ok(response)
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange)
            .await
            .context("the request timed out")??;
        let text = String::from_utf8_lossy(&response);
        let (head, body) = text.split_once("\r\n\r\n").context("the response is incomplete")?;
        let status = head.split(' ').nth(1);
        ensure!(status == Some("200"), "{path}: {head}: {body}");
        if body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_str(body).with_context(|| format!("failed to parse the response to {path}"))
    }
}

/// An instance, as it is listed in the other instances' configurations.
struct Peer<'a> {
    id: &'a str,
    address: Ipv4Addr,
}

/// Edits a generated configuration to add the devices and a shared directory, and to disable all traffic that would
/// leave the machine. Other settings are kept, because a setting that is omitted from the file does not get Syncthing's
/// normal default.
fn configuration(generated: &str, path: &Path, delay_s: u32, address: Ipv4Addr, peers: &[Peer<'_>]) -> Option<String> {
    let (_, defaults) = generated.split_once("<defaults>")?;
    let template = |tag: &str| {
        let from = defaults.find(&format!("<{tag} id=\"\""))?;
        let end = format!("\n        </{tag}>");
        let length = defaults.get(from..)?.find(&end)? + end.len();
        defaults.get(from..from + length)
    };
    let dir = template("folder")?;
    let device = template("device")?;
    let share: String = peers
        .iter()
        .map(|peer| format!("<device id=\"{}\"></device>", peer.id))
        .collect();
    let dir = dir
        .replacen("id=\"\"", &format!("id=\"{SHARE_ID}\""), 1)
        .replacen("path=\"~\"", &format!("path=\"{}\"", path.display()), 1)
        .replacen("fsWatcherDelayS=\"10\"", &format!("fsWatcherDelayS=\"{delay_s}\""), 1);
    // The first device in the template is the instance that generated the file.
    let (before, rest) = dir.split_once("<device ")?;
    let (_, after) = rest.split_once("</device>")?;
    let dir = format!("{before}{share}{after}");
    let devices: String = peers
        .iter()
        .map(|peer| {
            device
                .replacen("id=\"\"", &format!("id=\"{}\" name=\"{}\"", peer.id, peer.address), 1)
                .replacen("dynamic", &format!("tcp://{}:{FILES_PORT}", peer.address), 1)
        })
        .collect();
    let (head, _) = generated.split_once("<device ")?;
    let (_, rest) = generated.split_once("<gui ")?;
    let gui = format!("{address}:{REST_PORT}");
    let listen = format!("tcp://{address}:{FILES_PORT}");
    let mut rest = rest.to_owned();
    for (tag, value) in [
        ("address", gui.as_str()),
        ("apikey", API_KEY),
        ("listenAddress", &listen),
        ("globalAnnounceEnabled", "false"),
        ("localAnnounceEnabled", "false"),
        ("relaysEnabled", "false"),
        ("natEnabled", "false"),
        ("reconnectionIntervalS", "1"),
        ("startBrowser", "false"),
        ("urAccepted", "-1"),
        ("autoUpgradeIntervalH", "0"),
        ("crashReportingEnabled", "false"),
    ] {
        let (before, after) = rest.split_once(&format!("<{tag}>"))?;
        let (_, after) = after.split_once(&format!("</{tag}>"))?;
        rest = format!("{before}<{tag}>{value}</{tag}>{after}");
    }
    Some(format!("{head}{dir}\n{devices}\n<gui {rest}"))
}

/// Runs a command and returns its standard output.
fn output(command: &mut Command) -> Result<String> {
    let Output { status, stdout, stderr } = command.output().context("start syncthing: use deploy/bench")?;
    ensure!(status.success(), "syncthing: {}", String::from_utf8_lossy(&stderr));
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

impl Subject for Syncthing {
    fn name(&self) -> &str {
        &self.name
    }

    fn version(&self) -> &str {
        &self.version
    }

    fn write_methods(&self) -> &'static [WriteMethod] {
        &[WriteMethod::Disk]
    }

    fn dir(&self, node: u8) -> PathBuf {
        self.dir.join(format!("tree{node}"))
    }

    fn sets_dir(&self, node: u8, _method: WriteMethod) -> PathBuf {
        self.dir(node)
    }

    async fn put(&self, _node: u8, _name: &str, _source: &Path) -> Result<()> {
        bail!("Syncthing does not accept files through its API")
    }

    async fn put_set(&self, _node: u8, _archive: Vec<u8>) -> Result<()> {
        bail!("Syncthing does not accept files through its API")
    }

    async fn notify_change(&self, node: u8) -> Result<()> {
        if self.detection == ChangeDetection::ExplicitScan {
            self.scan_now(node).await?;
        }
        Ok(())
    }

    /// Without a scan, Syncthing would delay deletions by a minute.
    async fn scan_now(&self, node: u8) -> Result<()> {
        self.api_request(node, "POST", &format!("/rest/db/scan?folder={SHARE_ID}"))
            .await?;
        Ok(())
    }

    /// Counts all bytes that the instances have received over their connections.
    async fn transferred_bytes(&self) -> Result<u64> {
        let mut total = 0;
        for node in NODES {
            let response = self.api_request(node, "GET", "/rest/system/connections").await?;
            let bytes = response["total"]["inBytesTotal"].as_u64();
            total += bytes.context("the response has no inBytesTotal")?;
        }
        Ok(total)
    }

    fn addresses(&self) -> Vec<String> {
        NODES.map(|node| self.address(node).to_string()).into()
    }

    async fn stop(&mut self) -> Result<()> {
        self.stop_instances()
    }
}

impl Drop for Syncthing {
    fn drop(&mut self) {
        if let Err(error) = self.stop_instances() {
            eprintln!("failed to stop syncthing: {error}");
        }
    }
}
