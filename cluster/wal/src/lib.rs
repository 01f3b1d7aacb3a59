//! A write-ahead log that stores frames in append-only segments, with group commit.
//!
//! The log stores opaque bytes and does not depend on Raft. A frame has a kind and a payload, and frames are recovered
//! in the order in which they were written. The caller interprets them. For example, `cluster/consensus` stores Raft
//! votes and entries in one log, so that their order on disk is the order in which they were decided.
//!
//! Invariants:
//! - Every frame appended before a successful [`Wal::sync`] is recovered after any crash.
//! - The recovered frames are always a prefix of the appended frames.
//! - Corruption of data that precedes a later sync is an error ([`WalError::Corrupt`]) and never yields a shorter log.
//!   Only data written since the last completed sync can be missing, and only from the end. Corruption of the very last
//!   group is indistinguishable from a torn write; see [`recovery`].
//! - After a failed write or sync, the log rejects all further writes, because it is unknown which data the kernel
//!   dropped.
//!
//! All I/O goes through [`Disk`], so that the same code runs on a real file system and on [`MemoryDisk`], which loses
//! unsynced sectors in a simulated crash.

mod disk;
mod error;
mod frame;
mod memory;
pub mod recovery;
mod salvage;
mod wal;

pub use disk::{Disk, DiskFile, OsDisk};
pub use error::WalError;
pub use frame::{FRAME_BYTES_MAX, Frame};
pub use memory::MemoryDisk;
pub use salvage::salvage;
pub use wal::{Options, Wal};
