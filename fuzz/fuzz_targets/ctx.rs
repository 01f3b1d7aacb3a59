//! Fuzzes the `ctx` requests of a script.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    conclave_fuzz::manager::ctx(input);
});
