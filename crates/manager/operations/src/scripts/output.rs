//! Splits a process's output into log lines, and keeps its tail for the error message.

use std::os::fd::AsFd;
use std::time::Duration;

use conclave_types::execution_token;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::sync::CancellationToken;

use super::process::read_available;

/// Maximum length of a log line. Longer lines are split.
const MAX_LINE_BYTES: usize = 64 * 1024;
/// Stands where a text was cut. The mask looks for the parts of secrets on both sides of it.
pub const CUT_MARKER: &str = "[...]";
/// The number of output bytes that an error message includes. The tail is kept because it usually explains the failure.
const TAIL_BYTES: usize = 64 * 1024;
/// Maximum time to keep reading after the script exits, in case background processes keep writing.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Splits bytes into lines.
#[derive(Debug, Default)]
struct LineSplitter {
    partial: Vec<u8>,
}

impl LineSplitter {
    /// Appends `bytes` and returns the lines that are now complete.
    fn push(&mut self, bytes: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for byte in bytes {
            if *byte == b'\n' {
                lines.push(self.end_line());
                continue;
            }
            if self.partial.len() == MAX_LINE_BYTES {
                lines.push(self.cut_line());
            }
            self.partial.push(*byte);
        }
        lines
    }

    /// Ends a line that is too long. The cut splits neither a character nor the token of an execution.
    fn cut_line(&mut self) -> String {
        let unfinished_character = self
            .partial
            .utf8_chunks()
            .last()
            .map_or(0, |chunk| chunk.invalid().len());
        let token_start = execution_token::unfinished_at_end(&self.partial);
        let rest = self
            .partial
            .split_off(token_start.unwrap_or(self.partial.len() - unfinished_character));
        let line = self.end_line() + CUT_MARKER;
        self.partial = [CUT_MARKER.as_bytes(), &rest].concat();
        line
    }

    fn end_line(&mut self) -> String {
        let line = String::from_utf8_lossy(&self.partial).trim_end_matches('\r').to_owned();
        self.partial.clear();
        line
    }

    /// Returns the remaining unterminated line, if there is one.
    fn take(&mut self) -> Option<String> {
        (!self.partial.is_empty()).then(|| self.end_line())
    }
}

/// The last bytes of an output stream.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    bytes: std::collections::VecDeque<u8>,
    truncated: bool,
}

impl Tail {
    fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes);
        if self.bytes.len() > TAIL_BYTES {
            self.bytes.drain(..self.bytes.len() - TAIL_BYTES);
            self.truncated = true;
        }
    }

    /// Returns the text, prefixed with `[...]` if it was truncated.
    pub(crate) fn into_text(self) -> String {
        let text = String::from_utf8_lossy(&Vec::from(self.bytes)).into_owned();
        if !self.truncated {
            return text;
        }
        // The mask would not recognize the end of a token, or what follows the rest of a character.
        let rest = text.trim_start_matches(char::REPLACEMENT_CHARACTER);
        let token_length = execution_token::PREFIX.len() + execution_token::RANDOM_LENGTH;
        let is_token_byte = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        let partial_token = rest.bytes().take(token_length).take_while(is_token_byte).count();
        format!("{CUT_MARKER}{}", &rest[partial_token..])
    }
}

/// Reads `source` and passes each line to `log`, in order. After `exited` is cancelled, it only drains the pipe,
/// because background processes that inherited the pipe must not delay the operation.
pub(crate) async fn consume<'l, S, L>(source: &mut S, exited: &CancellationToken, mut log: L) -> Tail
where
    S: AsyncRead + AsFd + Unpin,
    // This is not an async closure, because the compiler cannot prove that the future of an async closure is `Send`.
    L: FnMut(String) -> BoxFuture<'l, ()>,
{
    let mut tail = Tail::default();
    let mut lines = LineSplitter::default();
    let mut chunk = vec![0; 16 * 1024];
    let mut drain_until = None;
    loop {
        let count = match drain_until {
            None => tokio::select! {
                biased;
                () = exited.cancelled() => {
                    drain_until = Some(tokio::time::Instant::now() + DRAIN_TIMEOUT);
                    continue;
                }
                read = source.read(&mut chunk) => read.unwrap_or_else(|error| {
                    tracing::warn!(%error, "reading a script's output failed; the rest of it is lost");
                    0
                }),
            },
            Some(until) if tokio::time::Instant::now() >= until => break,
            Some(_) => read_available(source, &mut chunk),
        };
        if count == 0 {
            break;
        }
        tail.push(&chunk[..count]);
        for line in lines.push(&chunk[..count]) {
            log(line).await;
        }
    }
    if let Some(line) = lines.take() {
        log(line).await;
    }
    tail
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn lines_are_reassembled_across_chunks() {
        let mut lines = LineSplitter::default();
        assert_eq!(lines.push(b"a\r\nb"), ["a"]);
        assert_eq!(lines.push(b"c\n\nd"), ["bc", ""]);
        assert_eq!(lines.take().as_deref(), Some("d"));
        assert_eq!(lines.take(), None);
    }

    proptest! {
        #[test]
        fn no_text_is_lost(pieces in proptest::collection::vec("[ab\n]{0,5}", 0..10)) {
            let mut lines = LineSplitter::default();
            let mut got: Vec<String> = pieces.iter().flat_map(|piece| lines.push(piece.as_bytes())).collect();
            got.extend(lines.take());
            let text = pieces.concat();
            prop_assert_eq!(got, text.lines().map(str::to_owned).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_long_line_is_cut_outside_of_tokens_and_characters() {
        let token = format!(
            "{}{}",
            execution_token::PREFIX,
            "a".repeat(execution_token::RANDOM_LENGTH)
        );
        for unit in [token.as_str(), "€"] {
            for inside in 1..unit.len() {
                let padding = "x".repeat(MAX_LINE_BYTES - inside);
                let lines = LineSplitter::default().push(format!("{padding}{unit}\n").as_bytes());
                assert_eq!(lines, [padding + CUT_MARKER, format!("{CUT_MARKER}{unit}")]);
            }
        }
    }

    #[test]
    fn tail_keeps_the_last_bytes() {
        let mut tail = Tail::default();
        tail.push(&vec![b'x'; TAIL_BYTES]);
        tail.push(b"end");
        let text = tail.into_text();
        assert!(text.starts_with("[...]x") && text.ends_with("end") && text.len() <= TAIL_BYTES + 5);
    }
}
