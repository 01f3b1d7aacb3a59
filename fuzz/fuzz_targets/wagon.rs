//! Fuzzes the reading of an uploaded plugin.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    conclave_fuzz::manager::wagon(input);
});
