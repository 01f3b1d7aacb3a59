//! Limits the memory that the expansion of a tenant's input may take.
//!
//! The values of this crate share their contents, so a copy is free until a manager converts it to JSON. A budget
//! therefore charges each value with the size of that JSON tree, before the tree exists.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

use crate::{BlueprintError, ErrorClass, Value};

/// The memory that a JSON value takes in addition to its text.
pub(crate) const VALUE_BYTES: usize = 96;
/// The same for an entry of a mapping.
pub(crate) const ENTRY_BYTES: usize = 128;
/// The hash table of a mapping that is not empty.
const TABLE_BYTES: usize = 256;
/// Shared memory is taken in steps, because each one needs a lock.
const MIN_SHARED_STEP: usize = 16 << 10;

/// The memory that one task may still allocate. After one charge has failed, all further charges fail.
#[derive(Debug)]
pub struct MemoryBudget {
    /// Names the values in the error, such as "the deployment".
    subject: &'static str,
    limit: usize,
    used: AtomicUsize,
    shared: Option<SharedPart>,
}

/// Memory that a task shares with others.
pub trait SharedMemory: std::fmt::Debug + Send + Sync {
    /// Takes further bytes for the task, and returns whether they were available.
    fn take(&self, bytes: usize) -> bool;
}

/// The part of the shared memory that a budget has taken.
#[derive(Debug)]
struct SharedPart {
    memory: Box<dyn SharedMemory>,
    taken: AtomicUsize,
}

impl SharedPart {
    fn grow_to(&self, bytes: usize) -> bool {
        let taken = self.taken.load(Ordering::Relaxed);
        if bytes <= taken {
            return true;
        }
        let step = (bytes - taken).max(MIN_SHARED_STEP);
        let is_available = self.memory.take(step);
        if is_available {
            self.taken.fetch_add(step, Ordering::Relaxed);
        }
        is_available
    }
}

impl MemoryBudget {
    /// Returns the budget for the functions of one request or one operation.
    pub fn for_functions() -> Self {
        Self::new("the results of the functions", 128)
    }

    /// Returns the budget for a plan, or for the objects that one request creates.
    pub fn for_plan(subject: &'static str) -> Self {
        Self::new(subject, 256)
    }

    /// Returns the budget for the settings and plans of the components that an update reaches.
    pub fn for_update() -> Self {
        Self::new("the components of the update", 512)
    }

    /// Returns the budget for plans as clients see them, in which each node template lists all of its operations.
    pub fn for_response(subject: &'static str) -> Self {
        Self::new(subject, 512)
    }

    fn new(subject: &'static str, mebibytes: usize) -> Self {
        Self {
            subject,
            limit: mebibytes << 20,
            used: AtomicUsize::new(0),
            shared: None,
        }
    }

    /// Lets a charge also fail if this memory is exhausted.
    #[must_use]
    pub fn within(mut self, memory: impl SharedMemory + 'static) -> Self {
        self.shared = Some(SharedPart {
            memory: Box::new(memory),
            taken: AtomicUsize::new(0),
        });
        self
    }

    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns to an earlier result of [`Self::used`], because the values since then were discarded.
    pub fn rewind(&self, used: usize) {
        self.used.store(used, Ordering::Relaxed);
    }

    /// Charges for `count` items of `bytes` each.
    ///
    /// # Errors
    /// If the budget is exceeded. The message names the limit.
    pub fn charge(&self, count: usize, bytes: usize) -> Result<(), BlueprintError> {
        let amount = count.saturating_mul(bytes).min(self.limit + 1);
        self.used.fetch_add(amount, Ordering::Relaxed);
        self.check_room(0)
    }

    /// Charges for a value and everything in it. The measurement stops at the limit.
    ///
    /// # Errors
    /// If the budget is exceeded.
    pub fn charge_value(&self, value: &impl Serialize) -> Result<(), BlueprintError> {
        let mut serializer = Serializer::with_formatter(Meter(self), Meter(self));
        value.serialize(&mut serializer).map_err(|_| self.limit_error())
    }

    /// Charges for the JSON text of a value that never becomes a tree. Returns the length of that text.
    pub(crate) fn charge_text(&self, value: &impl Serialize) -> Result<usize, BlueprintError> {
        let used_before = self.used();
        serde_json::to_writer(Meter(self), value).map_err(|_| self.limit_error())?;
        Ok(self.used() - used_before)
    }

    /// Like [`Self::charge_value`] without a serializer, because every call of a function needs it.
    pub(crate) fn charge_result(&self, value: &Value) -> Result<(), BlueprintError> {
        match value {
            Value::String(text) | Value::BigInt(text) | Value::Date(text) => self.charge(1, escaped_length(text)),
            Value::List(items) => {
                self.charge(items.len(), VALUE_BYTES)?;
                items.iter().try_for_each(|item| self.charge_result(item))
            }
            Value::Map(map) if !map.is_empty() => {
                self.charge(1, TABLE_BYTES)?;
                for (key, field) in map.iter() {
                    self.charge(1, ENTRY_BYTES + escaped_length(key))?;
                    self.charge_result(field)?;
                }
                Ok(())
            }
            Value::Map(_) | Value::Null | Value::Bool(_) | Value::Int(_) | Value::Float(_) => Ok(()),
        }
    }

    /// Checks that `bytes` would fit, without charging for them.
    pub(crate) fn check_room(&self, bytes: usize) -> Result<(), BlueprintError> {
        let needed = self.used().saturating_add(bytes);
        if needed > self.limit || self.shared.as_ref().is_some_and(|shared| !shared.grow_to(needed)) {
            return Err(self.limit_error());
        }
        Ok(())
    }

    fn limit_error(&self) -> BlueprintError {
        let message = format!(
            "{} would exceed the memory limit of {} MiB",
            self.subject,
            self.limit >> 20
        );
        BlueprintError::new(ErrorClass::Limit, message, "")
    }
}

/// Returns the length of a string in JSON. Unlike an iterator, the slice pattern is also fast in development builds.
fn escaped_length(text: &str) -> usize {
    let mut length = text.len();
    let mut remaining = text.as_bytes();
    while let [byte, rest @ ..] = remaining {
        match *byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => length += 1,
            0..b' ' => length += 5,
            _ => {}
        }
        remaining = rest;
    }
    length
}

/// Charges for serialized JSON instead of writing it.
struct Meter<'b>(&'b MemoryBudget);

impl Meter<'_> {
    fn charge(&self, bytes: usize) -> io::Result<()> {
        self.0.charge(1, bytes).map_err(|_| io::ErrorKind::OutOfMemory.into())
    }
}

impl io::Write for Meter<'_> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.charge(text.len())?;
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Formatter for Meter<'_> {
    fn begin_array_value<W: ?Sized + io::Write>(&mut self, _: &mut W, _is_first: bool) -> io::Result<()> {
        self.charge(VALUE_BYTES)
    }

    fn begin_object_key<W: ?Sized + io::Write>(&mut self, _: &mut W, is_first: bool) -> io::Result<()> {
        self.charge(if is_first {
            TABLE_BYTES + ENTRY_BYTES
        } else {
            ENTRY_BYTES
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_values_are_charged_for_each_copy_until_the_limit() {
        let mut value = Value::Null;
        for _ in 0..60 {
            value = Value::from(vec![value.clone(), value]);
        }
        let budget = MemoryBudget::new("the list", 1);
        let error = budget.charge_value(&value).unwrap_err();
        assert_eq!(error.message, "the list would exceed the memory limit of 1 MiB");
        assert!(budget.charge(0, 0).is_err());
        budget.rewind(0);
        assert!(budget.charge_result(&value).is_err());
        assert_eq!(escaped_length("a\n\u{1}"), r"a\n\u0001".len());
        budget.rewind(0);
        budget.charge_value(&["\u{1}"]).unwrap();
        assert_eq!(budget.used(), VALUE_BYTES + r#"["\u0001"]"#.len());
    }
}
