//! Tests that inherited file descriptors are not passed to children. The test has its own binary because it affects the
//! children of all threads.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::os::fd::AsRawFd;
use std::process::Command;

#[test]
fn inherited_descriptors_are_not_passed_to_children() {
    // A duplicated descriptor has no close-on-exec flag, like one that a shell leaves open.
    let inherited = nix::unistd::dup(std::fs::File::open("/dev/null").unwrap()).unwrap();
    let name = format!("/proc/self/fd/{}", inherited.as_raw_fd());
    let is_passed_on = || Command::new("test").args(["-e", &name]).status().unwrap().success();
    assert!(is_passed_on());
    conclave_runtime::process::set_inherited_fds_cloexec();
    assert!(!is_passed_on());
}
