//! `conclave agent` as a small standalone binary. `build_programs` in deploy/environment.sh links it statically for
//! agent hosts.

fn main() -> std::process::ExitCode {
    #[cfg(target_env = "gnu")]
    disable_name_service_modules();
    conclave_agent::main()
}

/// Restricts glibc to its built-in sources of accounts and host names. A static program crashes when it loads one of
/// the host's NSS modules, such as sssd's. Accounts from those sources are looked up with `getent` instead.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "glibc offers this only as a C function")]
fn disable_name_service_modules() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    let files = [c"passwd", c"group", c"initgroups", c"services"].map(|database| (database, c"files"));
    for (database, sources) in files.into_iter().chain([(c"hosts", c"files dns")]) {
        // SAFETY: both arguments are valid C strings, and no other thread exists yet.
        if unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) } != 0 {
            eprintln!(
                "conclave-agent: failed to disable NSS modules for {}",
                database.to_string_lossy()
            );
        }
    }
}
