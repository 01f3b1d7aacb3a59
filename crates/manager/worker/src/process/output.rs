//! Buffers the log lines of an operation until a manager has stored them.

use std::collections::VecDeque;

use conclave_agent_protocol::TaskLogLine;
use conclave_runtime::Shutdown;
use tokio::sync::watch;

/// The buffer's size limit. An operation that exceeds it blocks until a manager stores some lines.
const MAX_BUFFER_BYTES: usize = 16 << 20;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The approximate memory that a line takes besides its text.
const LINE_OVERHEAD: usize = 128;

/// An operation's log buffer. Lines are numbered from 0 in the order in which the operation wrote them.
#[derive(Default)]
pub(super) struct Output(watch::Sender<Buffer>);

#[derive(Default)]
struct Buffer {
    lines: VecDeque<TaskLogLine>,
    /// The number of the first line in the buffer.
    stored: u64,
    bytes: usize,
}

fn size(line: &TaskLogLine) -> usize {
    line.text.len() + LINE_OVERHEAD
}

impl Buffer {
    fn push(&mut self, line: TaskLogLine) {
        self.bytes += size(&line);
        self.lines.push_back(line);
    }
}

impl Output {
    /// Appends a line. It waits while the buffer is full, unless the operation is being cancelled.
    pub(super) async fn push(&self, line: TaskLogLine, cancel: &Shutdown) {
        if self.0.borrow().bytes >= MAX_BUFFER_BYTES {
            cancel
                .run_until(self.wait(|buffer| buffer.bytes < MAX_BUFFER_BYTES))
                .await;
        }
        self.0.send_modify(|buffer| buffer.push(line));
    }

    pub(super) fn restore(&self, lines: Vec<TaskLogLine>) {
        self.0
            .send_modify(|buffer| lines.into_iter().for_each(|line| buffer.push(line)));
    }

    /// Waits for lines that are not stored and whose number is at least `from`. Also returns the number after the last.
    pub(super) async fn next_batch(&self, from: u64) -> (Vec<TaskLogLine>, u64) {
        self.wait(|buffer| !buffer.lines.is_empty() && buffer.stored + buffer.lines.len() as u64 > from)
            .await;
        self.batch(from)
    }

    /// Like [`Self::next_batch`], but returns no lines instead of waiting.
    pub(super) fn batch(&self, from: u64) -> (Vec<TaskLogLine>, u64) {
        let buffer = self.0.borrow();
        let first = from.max(buffer.stored);
        let mut lines = Vec::new();
        let mut bytes = 0;
        for line in buffer.lines.iter().skip((first - buffer.stored) as usize) {
            if bytes >= MAX_BATCH_BYTES {
                break;
            }
            bytes += size(line);
            lines.push(line.clone());
        }
        let end = first + lines.len() as u64;
        (lines, end)
    }

    /// Drops the lines before number `end`, which a manager has stored.
    pub(super) fn confirm(&self, end: u64) {
        self.0.send_if_modified(|buffer| {
            let before = buffer.stored;
            while buffer.stored < end
                && let Some(line) = buffer.lines.pop_front()
            {
                buffer.bytes -= size(&line);
                buffer.stored += 1;
            }
            buffer.stored != before
        });
    }

    pub(super) fn unconfirmed(&self) -> Vec<TaskLogLine> {
        self.0.borrow().lines.iter().cloned().collect()
    }

    pub(super) async fn all_confirmed(&self) {
        self.wait(|buffer| buffer.lines.is_empty()).await;
    }

    async fn wait(&self, condition: impl FnMut(&Buffer) -> bool) {
        // The sender lives as long as `self`.
        drop(self.0.subscribe().wait_for(condition).await);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn line(text: &str) -> TaskLogLine {
        TaskLogLine {
            id: uuid::Uuid::nil(),
            level: None,
            text: text.into(),
            at: None,
        }
    }

    fn join_batch((lines, end): (Vec<TaskLogLine>, u64)) -> (String, u64) {
        (lines.into_iter().map(|line| line.text).collect(), end)
    }

    #[test]
    fn a_new_connection_gets_the_lines_that_were_not_confirmed() {
        let output = Output::default();
        output.restore(["a", "b", "c"].map(line).into());
        assert_eq!(join_batch(output.batch(0)), ("abc".into(), 3));
        assert_eq!(join_batch(output.batch(3)), (String::new(), 3));
        output.confirm(2);
        output.confirm(1);
        assert_eq!(join_batch(output.batch(0)), ("c".into(), 3));
        assert!(output.all_confirmed().now_or_never().is_none());
        output.confirm(9);
        assert!(output.all_confirmed().now_or_never().is_some());
    }

    #[test]
    fn a_full_buffer_blocks_the_operation_until_lines_are_stored() {
        let output = Output::default();
        let never = Shutdown::never();
        output.restore(vec![line(&"x".repeat(MAX_BUFFER_BYTES))]);
        assert!(output.push(line("a"), &never).now_or_never().is_none());
        output.confirm(1);
        assert!(output.push(line("a"), &never).now_or_never().is_some());
    }
}
