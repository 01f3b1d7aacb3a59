//! Renders a template in a tenant process, because a template can exhaust the stack or the memory.
//!
//! Each message is one line of JSON. The process reads a [`Request`], and writes [`Message`]s.

use std::io::{self, Write};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::io::AsyncWriteExt;
use tokio_util::codec::{FramedRead, LinesCodec};

use crate::call::OperationCall;
use crate::ctx::{CtxError, ManagerQuery, template};
use crate::external::ExternalAccess;
use crate::sandbox::Program;

pub(crate) const NAME: &str = "conclave-render";
const MAX_MESSAGE_BYTES: usize = 256 << 20;
const RENDER_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Serialize, Deserialize)]
struct Request {
    path: String,
    text: String,
    variables: Map<String, Value>,
    call: OperationCall,
}

#[derive(Serialize, Deserialize)]
enum Message {
    /// A query for the parent process, which responds with a `Result<Value, String>`.
    #[serde(rename = "Ask")]
    Query(ManagerQuery),
    Done(Result<String, String>),
}

pub(crate) async fn render(
    external: &ExternalAccess,
    call: &OperationCall,
    path: &str,
    content: Vec<u8>,
    variables: Map<String, Value>,
) -> Result<Vec<u8>, CtxError> {
    let request = Request {
        path: path.to_owned(),
        text: String::from_utf8(content).map_err(|error| template::failure(path, &error))?,
        variables,
        call: call.clone(),
    };
    match tokio::time::timeout(RENDER_TIMEOUT, run_renderer(external, &request)).await {
        Ok(Ok(Ok(text))) => Ok(text.into_bytes()),
        Ok(Ok(Err(message))) => Err(CtxError {
            type_name: template::ERROR_TYPE,
            message,
        }),
        Ok(Err(error)) => Err(template::failure(path, &error)),
        Err(elapsed) => Err(template::failure(path, &elapsed)),
    }
}

async fn run_renderer(external: &ExternalAccess, request: &Request) -> io::Result<Result<String, String>> {
    let mut command = external.sandbox.command(&Program::helper(NAME))?;
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.kill_on_drop(true).spawn()?;
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut input, output) = pipes.ok_or_else(|| io::Error::other("the process has no pipes"))?;
    let mut messages = FramedRead::new(output, LinesCodec::new_with_max_length(MAX_MESSAGE_BYTES));
    let mut next = line(request)?;
    while input.write_all(&next).await.is_ok()
        && let Some(message) = messages.next().await
    {
        let message =
            message.map_err(|error| io::Error::other(format!("failed to read a result of at most 256 MB: {error}")))?;
        match crate::bounded_json::parse(message.as_bytes())? {
            Message::Done(result) => return Ok(result),
            Message::Query(query) => {
                let response = external.run_query(&request.call, &query).await;
                next = line(&response.map_err(|error| CtxError::from(error).message))?;
            }
        }
    }
    let status = child.wait().await?;
    Err(io::Error::other(format!(
        "the renderer ended with {status}; the template may be nested too deeply or need too much memory"
    )))
}

fn line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

/// Runs as the renderer, and returns the exit code.
pub(crate) fn main() -> i32 {
    let serve = || {
        let Request {
            path,
            text,
            variables,
            call,
        } = receive()?;
        let query_handler: template::QueryHandler = Arc::new(|query| {
            let response = send(&Message::Query(query.clone())).and_then(|()| receive::<Result<Value, String>>());
            response
                .unwrap_or_else(|error| Err(error.to_string()))
                .map_err(CtxError::runtime)
        });
        let rendered = template::render(&path, text.as_bytes(), variables, call, query_handler);
        send(&Message::Done(rendered.map_err(|failure| failure.message)))
    };
    // A crash is an expected outcome, and must not leave a core dump.
    let prepared = nix::sys::prctl::set_dumpable(false).map_err(io::Error::from);
    i32::from(prepared.and_then(|()| serve()).is_err())
}

fn send(message: &Message) -> io::Result<()> {
    io::stdout().write_all(&line(message)?)?;
    io::stdout().flush()
}

fn receive<T: DeserializeOwned>() -> io::Result<T> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
