//! A receiver for webhooks on loopback, which can be made to fail or to hang.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(90);

/// A request that a receiver has accepted.
#[derive(Debug, Clone)]
pub struct Delivery {
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl Delivery {
    /// # Panics
    /// If the body is not JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).expect("the body must be JSON")
    }

    /// Verifies the signature with OpenSSL.
    ///
    /// # Panics
    /// If the signature is wrong.
    pub fn assert_signed(&self, secret: &str) {
        let signed = format!(
            "{}.{}.{}",
            self.headers["webhook-id"], self.headers["webhook-timestamp"], self.body
        );
        let script = r#"printf %s "$1" | openssl dgst -sha256 -hmac "$2" -binary | base64"#;
        let output = Command::new("sh").args(["-c", script, "sh", &signed, secret]).output();
        let digest = output.expect("failed to run openssl").stdout;
        assert_eq!(
            self.headers["webhook-signature"],
            format!("v1,{}", String::from_utf8_lossy(&digest).trim())
        );
    }
}

/// A running receiver. Clones share it.
#[derive(Clone)]
pub struct Receiver {
    address: SocketAddr,
    status: Arc<AtomicU16>,
    accepted: Arc<Mutex<Vec<Delivery>>>,
}

impl Receiver {
    /// The status with which a receiver never responds.
    pub const HANG: u16 = 0;

    /// # Panics
    /// If no port is free.
    #[must_use]
    pub fn start() -> Self {
        Self::start_at("127.0.0.1:0")
    }

    /// # Panics
    /// If the address is in use.
    #[must_use]
    pub fn start_at(address: &str) -> Self {
        let listener = TcpListener::bind(address).expect("failed to listen");
        let receiver = Self {
            address: listener.local_addr().expect("a listener has an address"),
            status: Arc::new(AtomicU16::new(204)),
            accepted: Arc::default(),
        };
        let serving = receiver.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let serving = serving.clone();
                // A killed manager may leave a request unfinished.
                std::thread::spawn(move || drop(serving.serve(&stream)));
            }
        });
        receiver
    }

    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("http://{}/{path}", self.address)
    }

    pub fn respond_with(&self, status: u16) {
        self.status.store(status, Ordering::Relaxed);
    }

    #[must_use]
    pub fn accepted(&self) -> Vec<Delivery> {
        self.accepted.lock().clone()
    }

    /// Returns the first accepted request whose body contains `text`.
    pub async fn wait_for(&self, text: &str) -> Delivery {
        let find = || async {
            self.accepted()
                .into_iter()
                .find(|delivery| delivery.body.contains(text))
        };
        crate::wait_for(text, TIMEOUT, find).await
    }

    fn serve(&self, stream: &TcpStream) -> std::io::Result<()> {
        let mut reader = BufReader::new(stream);
        let lines = reader
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty());
        let header = |line: String| {
            line.split_once(": ")
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
        };
        let headers: BTreeMap<String, String> = lines.filter_map(header).collect();
        let length = headers.get("content-length").and_then(|length| length.parse().ok());
        let mut body = vec![0; length.ok_or(std::io::ErrorKind::UnexpectedEof)?];
        reader.read_exact(&mut body)?;
        let status = self.status.load(Ordering::Relaxed);
        if status == Self::HANG {
            return reader.read_to_end(&mut body).map(drop);
        }
        if status < 300 {
            let body = String::from_utf8_lossy(&body).into_owned();
            self.accepted.lock().push(Delivery { headers, body });
        }
        write!(
            reader.get_mut(),
            "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
        )
    }
}
