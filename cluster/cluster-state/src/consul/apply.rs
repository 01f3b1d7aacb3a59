//! Applies key-value operations and transactions to the Consul state.

use std::sync::Arc;

use super::command::{ConsulRejection, ConsulResponse, KvOp, KvWrite, TxnError, TxnRow};
use super::kv::{KvEntry, LockAction};
use super::sessions::SessionId;
use super::{ConsulState, Value};

/// Maximum total size of the values in a transaction's response. It is limited because responses are cached to
/// deduplicate retries.
const MAX_TXN_RESPONSE_BYTES: usize = 1 << 20;

/// The reason why an operation failed. The messages are returned in a transaction's response
/// (docs/reference/consul.md#transactions).
#[derive(Debug, thiserror::Error)]
pub(super) enum OpFailure {
    #[error("invalid session \"{0}\"")]
    InvalidSession(SessionId),
    #[error("failed to set key {0:?}, index is stale")]
    StaleSet(Arc<str>),
    #[error("failed to delete key {0:?}, index is stale")]
    StaleDelete(Arc<str>),
    #[error("failed to lock key {0:?}, lock is already held")]
    Held(Arc<str>),
    #[error("failed to lock key {0:?}, lock-delay holds")]
    Delayed(Arc<str>),
    #[error("failed to unlock key {0:?}, lock isn't held, or is held by another session")]
    NotHeld(Arc<str>),
    #[error("key {0:?} doesn't exist")]
    Missing(Arc<str>),
    #[error("key {0:?} exists")]
    Exists(Arc<str>),
    #[error("failed index check for key {key:?}, current modify index {found} != {expected}")]
    IndexMismatch { key: Arc<str>, found: u64, expected: u64 },
    #[error("failed session check for key {key:?}, current session \"{found}\" != \"{expected}\"")]
    SessionMismatch {
        key: Arc<str>,
        found: String,
        expected: SessionId,
    },
    #[error("the transaction reads more than {MAX_TXN_RESPONSE_BYTES} bytes")]
    TooLarge,
}

/// The result of a successful operation.
enum OpOutput {
    Nothing,
    Written(Arc<KvEntry>),
    Read(Vec<Arc<KvEntry>>),
}

impl ConsulState {
    pub(super) fn apply_kv(&mut self, index: u64, operation: &KvOp) -> Result<ConsulResponse, ConsulRejection> {
        match self.apply_op(index, operation) {
            Ok(_) => Ok(ConsulResponse::Written(true)),
            Err(OpFailure::InvalidSession(session)) => Err(ConsulRejection::InvalidSession(session.to_string())),
            Err(_) => Ok(ConsulResponse::Written(false)),
        }
    }

    /// Runs a read-only transaction on this state.
    ///
    /// # Errors
    /// One [`TxnError`] for each operation that failed.
    pub fn read_txn(&self, operations: &[KvOp]) -> Result<Vec<TxnRow>, Vec<TxnError>> {
        debug_assert!(operations.iter().all(KvOp::is_read), "only reads come here");
        self.clone().run_txn(0, operations)
    }

    pub(super) fn apply_txn(&mut self, index: u64, operations: &[KvOp]) -> ConsulResponse {
        let mut changed = self.clone();
        let outcome = changed.run_txn(index, operations);
        if outcome.is_ok() {
            *self = changed;
        }
        ConsulResponse::Txn(outcome)
    }

    fn run_txn(&mut self, index: u64, operations: &[KvOp]) -> Result<Vec<TxnRow>, Vec<TxnError>> {
        let mut rows = Vec::new();
        let mut errors = Vec::new();
        let mut bytes = 0;
        for (operation, op) in operations.iter().enumerate() {
            let output = self.apply_op(index, op).and_then(|output| {
                if let OpOutput::Read(entries) = &output {
                    bytes += entries.iter().map(|entry| entry.value.bytes().len()).sum::<usize>();
                }
                // A read-only transaction runs locally with index 0, and its response is not cached.
                let is_cached = index > 0;
                if is_cached && bytes > MAX_TXN_RESPONSE_BYTES {
                    return Err(OpFailure::TooLarge);
                }
                Ok(output)
            });
            match output {
                Ok(OpOutput::Nothing) => {}
                // The response is cached in the state, and must not keep a second copy of the value.
                Ok(OpOutput::Written(entry)) => rows.push(TxnRow {
                    entry: Arc::new(KvEntry {
                        value: Default::default(),
                        ..KvEntry::clone(&entry)
                    }),
                    with_value: false,
                }),
                Ok(OpOutput::Read(entries)) => rows.extend(entries.into_iter().map(|entry| TxnRow {
                    entry,
                    with_value: true,
                })),
                Err(failure) => errors.push(TxnError {
                    operation,
                    what: failure.to_string(),
                }),
            }
        }
        if errors.is_empty() { Ok(rows) } else { Err(errors) }
    }

    pub(super) fn apply_restore(&mut self, index: u64, entries: Vec<KvWrite>) {
        self.kv.delete_tree(index, "");
        for KvWrite { key, value, flags } in entries {
            self.kv.store(index, &key, value, flags, LockAction::Keep);
        }
    }

    fn apply_op(&mut self, index: u64, operation: &KvOp) -> Result<OpOutput, OpFailure> {
        match operation {
            KvOp::Set(write) => Ok(self.write(index, write, LockAction::Keep)),
            KvOp::Cas { write, index: expected } => {
                // A missing key has modify index 0, which no existing key has.
                if self.kv.get(&write.key).map_or(0, |entry| entry.modify_index) != *expected {
                    return Err(OpFailure::StaleSet(Arc::clone(&write.key)));
                }
                Ok(self.write(index, write, LockAction::Keep))
            }
            KvOp::Lock { write, session } => self.lock(index, write, *session),
            KvOp::Unlock { write, session } => {
                if self.holder(&write.key) != Some(*session) {
                    return Err(OpFailure::NotHeld(Arc::clone(&write.key)));
                }
                Ok(self.write(index, write, LockAction::Release))
            }
            KvOp::Delete { key } => {
                self.kv.delete(index, key);
                Ok(OpOutput::Nothing)
            }
            KvOp::DeleteCas { key, index: expected } => {
                if let Some(entry) = self.kv.get(key) {
                    if entry.modify_index != *expected {
                        return Err(OpFailure::StaleDelete(Arc::clone(key)));
                    }
                    self.kv.delete(index, key);
                }
                Ok(OpOutput::Nothing)
            }
            KvOp::DeleteTree { prefix } => {
                self.kv.delete_tree(index, prefix);
                Ok(OpOutput::Nothing)
            }
            KvOp::Get { key } => Ok(OpOutput::Read(vec![self.require_entry(key)?])),
            KvOp::GetTree { prefix } => Ok(OpOutput::Read(self.kv.list(prefix).cloned().collect())),
            KvOp::CheckIndex { key, index: expected } => {
                let entry = self.require_entry(key)?;
                if entry.modify_index != *expected {
                    return Err(OpFailure::IndexMismatch {
                        key: Arc::clone(key),
                        found: entry.modify_index,
                        expected: *expected,
                    });
                }
                Ok(OpOutput::Written(entry))
            }
            KvOp::CheckSession { key, session } => {
                let entry = self.require_entry(key)?;
                if entry.session != Some(*session) {
                    return Err(OpFailure::SessionMismatch {
                        key: Arc::clone(key),
                        found: entry.session.map(|session| session.to_string()).unwrap_or_default(),
                        expected: *session,
                    });
                }
                Ok(OpOutput::Written(entry))
            }
            KvOp::CheckNotExists { key } => match self.kv.get(key) {
                None => Ok(OpOutput::Nothing),
                Some(_) => Err(OpFailure::Exists(Arc::clone(key))),
            },
        }
    }

    fn lock(&mut self, index: u64, write: &KvWrite, session: SessionId) -> Result<OpOutput, OpFailure> {
        if self.sessions.get(&session).is_none() {
            return Err(OpFailure::InvalidSession(session));
        }
        let holder = self.holder(&write.key);
        if holder.is_some_and(|holder| holder != session) {
            return Err(OpFailure::Held(Arc::clone(&write.key)));
        }
        if holder.is_none() && self.delays.is_delayed(&write.key) {
            return Err(OpFailure::Delayed(Arc::clone(&write.key)));
        }
        Ok(self.write(index, write, LockAction::Acquire(session)))
    }

    fn holder(&self, key: &str) -> Option<SessionId> {
        self.kv.get(key).and_then(|entry| entry.session)
    }

    fn require_entry(&self, key: &Arc<str>) -> Result<Arc<KvEntry>, OpFailure> {
        self.kv
            .get(key)
            .cloned()
            .ok_or_else(|| OpFailure::Missing(Arc::clone(key)))
    }

    fn write(&mut self, index: u64, write: &KvWrite, lock: LockAction) -> OpOutput {
        let value: Value = write.value.clone();
        self.kv.store(index, &write.key, value, write.flags, lock);
        self.kv
            .get(&write.key)
            .map_or(OpOutput::Nothing, |entry| OpOutput::Written(Arc::clone(entry)))
    }
}
