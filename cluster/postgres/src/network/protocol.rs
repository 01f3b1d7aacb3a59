//! Tracks the state of a PostgreSQL connection from the messages that pass through it. This module does no I/O.
//!
//! A connection can be closed between two transactions without losing work. To detect that point, the tracker follows
//! three things in protocol 3.0: the client requests that are followed by `ReadyForQuery`, the number of those
//! responses, and whether the last one reported an open transaction.
//!
//! If a commit's wait for its standbys is cancelled, for example by an interrupt or a client library's timeout,
//! PostgreSQL sends a warning and still reports success. Such a commit may be lost in the next failover. The tracker
//! looks for that warning, and neither the warning nor anything after it is forwarded.
//!
//! No other content is inspected, and nothing is modified.

/// Request codes that follow the length in a client's first message.
const ENCRYPTION_TLS: u32 = 80_877_103;
const ENCRYPTION_GSSAPI: u32 = 80_877_104;
const PROTOCOL_3: u32 = 3 << 16;
const PROTOCOL_4: u32 = 4 << 16;
/// The response that declines an encryption request.
const DECLINED: u8 = b'N';
/// The transaction status of a session that is not in a transaction.
const IDLE: u8 = b'I';
/// The PostgreSQL function in which a commit waits for its standbys. Its name identifies the warning in every locale.
const COMMIT_WAIT_ROUTINE: &[u8] = b"SyncRepWaitForLSN";
/// The notice field that names the function which raised the notice.
const ROUTINE_FIELD: u8 = b'R';
/// Maximum buffered size of a notice. PostgreSQL's own notices are shorter.
const MAX_NOTICE_BYTES: usize = 8 << 10;

/// Protocol state of one connection, tracked from its first byte.
#[derive(Debug)]
pub(crate) struct ProtocolState {
    client_frames: FrameParser,
    server_frames: FrameParser,
    startup: StartupState,
    /// Number of encryption requests for which the server's single-byte response is outstanding.
    pending_encryption_requests: u32,
    /// Number of outstanding `ReadyForQuery` messages.
    ready_pending: u64,
    /// Number of `ReadyForQuery` messages delivered so far.
    ready_delivered: u64,
    /// Whether the client has sent extended query messages without a closing `Sync`.
    awaiting_sync: bool,
    /// The types of the client's last two messages.
    last_types: [u8; 2],
    in_transaction: bool,
    /// Whether data from the server is being forwarded to the client.
    forwarding: bool,
    /// The part of the current notice that has arrived so far.
    notice: Vec<u8>,
}

/// Summary of one chunk of server output.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ServerChunk {
    /// Number of `ReadyForQuery` messages in the chunk.
    ready: u64,
    /// The transaction status in the last of those messages.
    in_transaction: Option<bool>,
    /// Set if the chunk reports an in-doubt commit and must not be forwarded completely.
    in_doubt: Option<InDoubtCommit>,
}

/// Position of the server's warning that it stopped waiting for standbys to confirm a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InDoubtCommit {
    /// The warning starts after this many bytes. They end on a message boundary and may be forwarded.
    After(usize),
    /// The warning started in an earlier chunk, and the client has already received its beginning.
    PartlyForwarded,
}

impl ServerChunk {
    /// Returns the position of an in-doubt commit warning, if the chunk has one.
    pub(crate) fn in_doubt(&self) -> Option<InDoubtCommit> {
        self.in_doubt
    }
}

/// Progress through the client's startup message, which has no type byte.
#[derive(Debug, PartialEq, Eq)]
enum StartupState {
    /// The length and request code, and the number of their bytes received so far.
    Head([u8; 8], usize),
    /// The number of parameter bytes that remain.
    Parameters(u32),
    /// The startup message is complete.
    Done,
    /// The connection is not a normal session (a cancel request, for example) or cannot be parsed. Such a connection
    /// never counts as idle.
    Other,
}

/// Tracks message boundaries in one direction.
#[derive(Debug, Default)]
struct FrameParser {
    head: [u8; 5],
    filled: usize,
    /// Remaining bytes of the current message.
    remaining: u32,
}

impl FrameParser {
    /// Returns whether the last message is complete.
    fn at_message_boundary(&self) -> bool {
        self.filled == 0
    }

    /// Parses `bytes`, and calls `on_part` with each message's header and then with its body as it arrives. Returns
    /// `false` if the framing is invalid.
    fn read(&mut self, bytes: &[u8], mut on_part: impl FnMut(MessagePart<'_>)) -> bool {
        let mut at = 0;
        while let Some(first) = bytes.get(at) {
            if self.filled < self.head.len() {
                self.head[self.filled] = *first;
                self.filled += 1;
                at += 1;
                if self.filled == self.head.len() {
                    let [kind, a, b, c, d] = self.head;
                    let Some(remaining) = u32::from_be_bytes([a, b, c, d]).checked_sub(4) else {
                        return false;
                    };
                    self.remaining = remaining;
                    if remaining == 0 {
                        self.filled = 0;
                    }
                    on_part(MessagePart::Head(kind, at.checked_sub(self.head.len())));
                }
                continue;
            }
            let taken = (bytes.len() - at).min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
            self.remaining -= u32::try_from(taken).unwrap_or(self.remaining);
            if self.remaining == 0 {
                self.filled = 0;
            }
            on_part(MessagePart::Body(
                self.head[0],
                &bytes[at..at + taken],
                self.remaining == 0,
            ));
            at += taken;
        }
        true
    }
}

/// A part of a message.
enum MessagePart<'a> {
    /// The message type, and the offset at which the message starts unless that is in an earlier chunk.
    Head(u8, Option<usize>),
    /// The message type, the next part of the body, and whether it is the last part.
    Body(u8, &'a [u8], bool),
}

/// Returns whether a notice reports a commit whose wait was cancelled. A notice is a list of fields, each a code letter
/// and a NUL-terminated string.
fn is_cancelled_commit_warning(notice: &[u8]) -> bool {
    let mut fields = notice.split(|byte| *byte == 0);
    fields.any(|field| field.split_first() == Some((&ROUTINE_FIELD, COMMIT_WAIT_ROUTINE)))
}

impl Default for ProtocolState {
    fn default() -> Self {
        Self {
            client_frames: FrameParser::default(),
            server_frames: FrameParser::default(),
            startup: StartupState::Head([0; 8], 0),
            pending_encryption_requests: 0,
            // The server owes one `ReadyForQuery` for the startup message.
            ready_pending: 1,
            ready_delivered: 0,
            awaiting_sync: false,
            last_types: [0; 2],
            in_transaction: false,
            forwarding: false,
            notice: Vec::new(),
        }
    }
}

impl ProtocolState {
    /// Returns the state of a connection whose client has logged in and has no open request.
    pub(super) fn logged_in() -> Self {
        Self {
            startup: StartupState::Done,
            ready_pending: 0,
            ready_delivered: 1,
            ..Self::default()
        }
    }

    /// Records bytes from the client before they are forwarded to the server.
    pub(crate) fn on_client_bytes(&mut self, bytes: &[u8]) {
        let bytes = self.consume_startup(bytes);
        if self.startup != StartupState::Done {
            return;
        }
        let valid = self.client_frames.read(bytes, |part| {
            let MessagePart::Head(kind, _) = part else { return };
            self.last_types = [self.last_types[1], kind];
            match kind {
                // Query, function call.
                b'Q' | b'F' => self.ready_pending += 1,
                // Sync.
                b'S' => {
                    self.ready_pending += 1;
                    self.awaiting_sync = false;
                }
                // Parse, bind, describe, execute, close, flush.
                b'P' | b'B' | b'D' | b'E' | b'C' | b'H' => self.awaiting_sync = true,
                _ => {}
            }
        });
        if !valid {
            self.startup = StartupState::Other;
        }
    }

    /// Consumes the startup message from the client's bytes and returns the rest.
    fn consume_startup<'a>(&mut self, mut bytes: &'a [u8]) -> &'a [u8] {
        while let Some(first) = bytes.first() {
            match &mut self.startup {
                StartupState::Head(head, filled) => {
                    head[*filled] = *first;
                    *filled += 1;
                    bytes = &bytes[1..];
                    if *filled == head.len() {
                        let [a, b, c, d, e, f, g, h] = *head;
                        let length = u32::from_be_bytes([a, b, c, d]);
                        let code = u32::from_be_bytes([e, f, g, h]);
                        self.startup = match code {
                            ENCRYPTION_TLS | ENCRYPTION_GSSAPI if length == 8 => {
                                self.pending_encryption_requests += 1;
                                StartupState::Head([0; 8], 0)
                            }
                            PROTOCOL_3..PROTOCOL_4 if length == 8 => StartupState::Done,
                            PROTOCOL_3..PROTOCOL_4 if length > 8 => StartupState::Parameters(length - 8),
                            _ => StartupState::Other,
                        };
                    }
                }
                StartupState::Parameters(remaining) => {
                    let taken = bytes.len().min(usize::try_from(*remaining).unwrap_or(usize::MAX));
                    bytes = &bytes[taken..];
                    *remaining -= u32::try_from(taken).unwrap_or(*remaining);
                    if *remaining == 0 {
                        self.startup = StartupState::Done;
                    }
                }
                StartupState::Done | StartupState::Other => return bytes,
            }
        }
        bytes
    }

    /// Records bytes from the server before they are forwarded to the client.
    pub(crate) fn on_server_bytes(&mut self, bytes: &[u8]) -> ServerChunk {
        self.forwarding = true;
        let mut chunk = ServerChunk {
            ready: 0,
            in_transaction: None,
            in_doubt: None,
        };
        let mut skipped = 0;
        while self.pending_encryption_requests > 0
            && let Some(first) = bytes.get(skipped)
        {
            if *first != DECLINED {
                self.startup = StartupState::Other;
            }
            self.pending_encryption_requests -= 1;
            skipped += 1;
        }
        if self.startup == StartupState::Other {
            return chunk;
        }
        let notice = &mut self.notice;
        let mut notice_start = None;
        let valid = self.server_frames.read(&bytes[skipped..], |part| match part {
            MessagePart::Head(b'N', at) => {
                notice.clear();
                notice_start = at;
            }
            MessagePart::Body(b'N', body, is_last) => {
                let capacity = MAX_NOTICE_BYTES.saturating_sub(notice.len());
                notice.extend_from_slice(&body[..body.len().min(capacity)]);
                if is_last && is_cancelled_commit_warning(notice) {
                    let in_doubt =
                        notice_start.map_or(InDoubtCommit::PartlyForwarded, |at| InDoubtCommit::After(skipped + at));
                    chunk.in_doubt.get_or_insert(in_doubt);
                }
            }
            // During `COPY FROM STDIN` the server ignores the `Sync` that came with the command. The client sends
            // another one after the rows.
            MessagePart::Head(b'G', _) if self.last_types == *b"ES" => {
                self.ready_pending = self.ready_pending.saturating_sub(1);
                self.awaiting_sync = true;
            }
            MessagePart::Body(b'Z', body, _) => {
                chunk.ready += 1;
                chunk.in_transaction = Some(body.first() != Some(&IDLE));
            }
            _ => {}
        });
        if !valid {
            self.startup = StartupState::Other;
        }
        chunk
    }

    /// Records that a chunk has been delivered to the client.
    pub(crate) fn on_delivered(&mut self, chunk: &ServerChunk) {
        self.forwarding = false;
        self.ready_pending = self.ready_pending.saturating_sub(chunk.ready);
        self.ready_delivered = self.ready_delivered.saturating_add(chunk.ready);
        self.in_transaction = chunk.in_transaction.unwrap_or(self.in_transaction);
    }

    /// Returns whether the client has logged in and has not completed any request yet.
    pub(crate) fn is_fresh(&self) -> bool {
        self.ready_delivered == 1
    }

    /// Returns whether the client has received all responses, is not in a transaction, and has not started a new
    /// request.
    pub(crate) fn is_idle(&self) -> bool {
        let quiet = self.ready_pending == 0 && !self.awaiting_sync && !self.in_transaction && !self.forwarding;
        quiet
            && self.startup == StartupState::Done
            && self.client_frames.at_message_boundary()
            && self.server_frames.at_message_boundary()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len() + 4).unwrap();
        [&[kind], length.to_be_bytes().as_slice(), body].concat()
    }

    fn startup_message(code: u32, parameters: &[u8]) -> Vec<u8> {
        let length = u32::try_from(parameters.len() + 8).unwrap();
        [
            length.to_be_bytes().as_slice(),
            code.to_be_bytes().as_slice(),
            parameters,
        ]
        .concat()
    }

    /// Feeds client bytes to the tracker in chunks of `size`.
    fn feed_client_bytes(protocol: &mut ProtocolState, bytes: &[u8], size: usize) {
        bytes.chunks(size).for_each(|piece| protocol.on_client_bytes(piece));
    }

    fn feed_server_bytes(protocol: &mut ProtocolState, bytes: &[u8], size: usize) {
        for piece in bytes.chunks(size) {
            let chunk = protocol.on_server_bytes(piece);
            assert_eq!(chunk.in_doubt(), None);
            assert!(!protocol.is_idle(), "the response is still being forwarded");
            protocol.on_delivered(&chunk);
        }
    }

    fn logged_in(size: usize) -> ProtocolState {
        let mut protocol = ProtocolState::default();
        feed_client_bytes(&mut protocol, &startup_message(ENCRYPTION_TLS, b""), size);
        feed_server_bytes(&mut protocol, b"N", size);
        feed_client_bytes(&mut protocol, &startup_message(PROTOCOL_3, b"user\0a\0\0"), size);
        feed_server_bytes(&mut protocol, &message(b'R', &[0, 0, 0, 10]), size);
        feed_client_bytes(&mut protocol, &message(b'p', b"secret"), size);
        assert!(!protocol.is_idle());
        let rest = [
            message(b'R', &[0; 4]),
            message(b'N', b"a notice\0"),
            message(b'Z', b"I"),
        ];
        feed_server_bytes(&mut protocol, &rest.concat(), size);
        assert!(protocol.is_idle() && protocol.is_fresh());
        protocol
    }

    #[test]
    fn client_is_idle_after_ready_for_query_outside_transaction() {
        for size in [1, 2, 3, 7, 1000] {
            let mut protocol = logged_in(size);
            feed_client_bytes(&mut protocol, &message(b'Q', b"BEGIN\0"), size);
            assert!(!protocol.is_idle());
            feed_server_bytes(
                &mut protocol,
                &[message(b'C', b"BEGIN\0"), message(b'Z', b"T")].concat(),
                size,
            );
            assert!(!protocol.is_idle(), "it is in a transaction");
            feed_client_bytes(&mut protocol, &message(b'Q', b"COMMIT\0"), size);
            feed_server_bytes(&mut protocol, &message(b'C', b"COMMIT\0"), size);
            assert!(!protocol.is_idle(), "the server is not ready");
            feed_server_bytes(&mut protocol, &message(b'Z', b"I"), size);
            assert!(protocol.is_idle() && !protocol.is_fresh());
        }
    }

    #[test]
    fn pipelined_requests_keep_client_busy() {
        let mut protocol = logged_in(1000);
        let two = [
            message(b'P', b"\0SELECT 1\0\0\0"),
            message(b'S', b""),
            message(b'Q', b"SELECT 2\0"),
        ];
        feed_client_bytes(&mut protocol, &two.concat(), 1000);
        feed_server_bytes(&mut protocol, &message(b'Z', b"I"), 1000);
        assert!(!protocol.is_idle(), "the second request has no response yet");
        feed_server_bytes(&mut protocol, &message(b'Z', b"I"), 1000);
        assert!(protocol.is_idle());
        feed_client_bytes(&mut protocol, &message(b'B', b"\0\0\0\0\0\0\0\0"), 1000);
        assert!(!protocol.is_idle(), "the client has started an extended query");
        feed_client_bytes(&mut protocol, &message(b'S', b""), 1000);
        feed_server_bytes(&mut protocol, &message(b'Z', b"I"), 1000);
        assert!(protocol.is_idle());
        feed_client_bytes(&mut protocol, &message(b'Q', b"SELECT 3\0")[..3], 1000);
        assert!(!protocol.is_idle(), "a partial message has arrived");
    }

    #[test]
    fn extended_copy_has_two_syncs_and_one_ready_for_query() {
        let messages = |kinds: &[u8]| kinds.iter().flat_map(|kind| message(*kind, b"")).collect::<Vec<_>>();
        let mut protocol = logged_in(5);
        feed_client_bytes(&mut protocol, &messages(b"BES"), 5);
        feed_server_bytes(&mut protocol, &messages(b"2G"), 5);
        assert!(!protocol.is_idle());
        feed_client_bytes(&mut protocol, &messages(b"dcS"), 5);
        assert!(!protocol.is_idle());
        feed_server_bytes(
            &mut protocol,
            &[message(b'C', b"COPY 1\0"), message(b'Z', b"I")].concat(),
            5,
        );
        assert!(protocol.is_idle());
    }

    #[test]
    fn client_is_idle_after_copy_from_stdin_completes() {
        let mut protocol = logged_in(5);
        feed_client_bytes(&mut protocol, &message(b'Q', b"COPY t FROM STDIN\0"), 5);
        feed_server_bytes(&mut protocol, &message(b'G', &[0, 0, 0]), 5);
        feed_client_bytes(&mut protocol, &[message(b'd', b"1\n"), message(b'c', b"")].concat(), 5);
        assert!(!protocol.is_idle());
        feed_server_bytes(
            &mut protocol,
            &[message(b'C', b"COPY 1\0"), message(b'Z', b"I")].concat(),
            5,
        );
        assert!(protocol.is_idle());
    }

    /// Returns a notice raised by `routine`. Its message text imitates the routine field of the commit warning.
    fn notice(routine: &str) -> Vec<u8> {
        let text = format!("SWARNING\0C01000\0MRSyncRepWaitForLSN\0Fsyncrep.c\0L313\0R{routine}\0\0");
        message(b'N', text.as_bytes())
    }

    #[test]
    fn cancelled_commit_wait_is_reported_as_in_doubt() {
        let mut protocol = logged_in(1000);
        feed_client_bytes(&mut protocol, &message(b'Q', b"INSERT INTO t VALUES (1)\0"), 1000);
        feed_server_bytes(&mut protocol, &notice("exec_stmt_raise"), 1000);
        let before = notice("exec_stmt_raise");
        let rest = [message(b'C', b"INSERT 0 1\0"), message(b'Z', b"I")].concat();
        let cancelled = notice("SyncRepWaitForLSN");
        let all = [before.clone(), cancelled.clone(), rest].concat();
        assert_eq!(
            protocol.on_server_bytes(&all).in_doubt(),
            Some(InDoubtCommit::After(before.len()))
        );
        for cut in 1..cancelled.len() {
            let mut protocol = logged_in(1000);
            let results =
                [&cancelled[..cut], &cancelled[cut..]].map(|piece| protocol.on_server_bytes(piece).in_doubt());
            // The warning is only recognized once it is complete, so its first part has already been forwarded wherever
            // the chunk ends.
            assert_eq!(results, [None, Some(InDoubtCommit::PartlyForwarded)], "{cut}");
        }
    }

    #[test]
    fn cancel_malformed_and_encrypted_connections_are_never_idle() {
        let mut cancel = ProtocolState::default();
        feed_client_bytes(&mut cancel, &startup_message(80_877_102, &[0; 8]), 1000);
        assert!(!cancel.is_idle());
        let mut malformed = logged_in(1000);
        feed_client_bytes(&mut malformed, &[b'Q', 0, 0, 0, 1, 9, 9], 1000);
        feed_server_bytes(&mut malformed, &message(b'Z', b"I"), 1000);
        assert!(!malformed.is_idle());
        let mut encrypted = ProtocolState::default();
        feed_client_bytes(&mut encrypted, &startup_message(ENCRYPTION_TLS, b""), 1000);
        feed_server_bytes(&mut encrypted, b"S", 1000);
        assert!(!encrypted.is_idle());
    }
}
