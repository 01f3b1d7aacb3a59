//! Fuzzes the unpacking of archives.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    conclave_fuzz::manager::archive(input);
});
