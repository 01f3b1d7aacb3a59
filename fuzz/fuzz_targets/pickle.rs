//! Fuzzes the reader of the pickles in Cloudify's snapshots. A pickle is rejected, or gives a value that can be stored.

#![no_main]

// The crate of this module depends on most of the manager.
#[path = "../../crates/manager/snapshots/src/cloudify/pickle.rs"]
mod pickle;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    if let Ok(value) = pickle::read(input) {
        serde_json::from_str::<serde_json::Value>(&value.to_string()).unwrap();
    }
});
