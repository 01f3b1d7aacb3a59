//! An HTTP server for a directory, which stands in for a download site.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

/// Serves `dir` on loopback until the test ends, and returns its URL without a trailing slash.
///
/// # Panics
/// If no port is free.
#[must_use]
pub fn serve_directory(dir: &Path) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to listen");
    let url = format!("http://{}", listener.local_addr().expect("a listener has an address"));
    let dir = dir.to_owned();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            if let Err(error) = respond(&dir, stream) {
                eprintln!("failed to serve a file: {error}");
            }
        }
    });
    url
}

fn respond(dir: &Path, mut stream: TcpStream) -> std::io::Result<()> {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
    let (status, body) = match std::fs::read(dir.join(path.trim_start_matches('/'))) {
        Ok(body) => ("200 OK", body),
        Err(_) => ("404 Not Found", Vec::new()),
    };
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    )?;
    stream.write_all(&body)
}
