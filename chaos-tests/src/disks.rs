//! Real file systems that a test can freeze and break. They exist only in the test's mount namespace.

use std::path::{Path, PathBuf};
use std::process::Command;

use conclave_testkit::{Capability, require};

/// The images are sparse.
const IMAGE_BYTES: u64 = 2 << 30;

/// Returns whether this machine can mount disk images. Otherwise the test is reported as skipped.
#[must_use]
pub fn are_available() -> bool {
    require(Capability::Namespaces) && require(Capability::File(Path::new("/dev/loop-control")))
}

/// Creates a directory and mounts a new ext4 file system on it.
///
/// # Panics
/// If the file system cannot be created or mounted.
pub fn mount_new(dir: &Path) {
    std::fs::create_dir_all(dir).expect("failed to create the mount point");
    let image = std::fs::File::create(image_of(dir)).expect("failed to create the image");
    image.set_len(IMAGE_BYTES).expect("failed to size the image");
    run(Command::new("mkfs.ext4")
        .args(["-q", "-E", "lazy_journal_init=1"])
        .arg(image_of(dir)));
    mount(dir);
    std::fs::remove_dir(dir.join("lost+found")).expect("failed to empty the file system");
}

/// Makes every later write to a disk fail, as when its device has gone.
pub fn abort(dir: &Path) {
    run(Command::new("mount").args(["-o", "remount,abort"]).arg(dir));
}

/// Mounts an aborted disk again, which replays its journal. No process may use it.
pub fn remount(dir: &Path) {
    // Killed processes may still be closing their files.
    run(Command::new("umount").arg("--lazy").arg(dir));
    // The other nodes' sandboxes keep the failed file system mounted, and the same image would share its state.
    let copy = dir.with_extension("copy");
    run(Command::new("cp").arg("--sparse=always").arg(image_of(dir)).arg(&copy));
    std::fs::rename(copy, image_of(dir)).expect("failed to replace the image");
    mount(dir);
}

/// A disk on which every write hangs until this value is dropped.
pub struct FrozenDisk(PathBuf);

impl FrozenDisk {
    #[must_use]
    pub fn freeze(dir: &Path) -> Self {
        // Freezing any other directory would freeze the file system that contains it.
        assert!(image_of(dir).exists(), "{} is not a test disk", dir.display());
        run(Command::new("mountpoint").arg(dir));
        run(Command::new("fsfreeze").arg("--freeze").arg(dir));
        Self(dir.to_owned())
    }
}

impl Drop for FrozenDisk {
    fn drop(&mut self) {
        run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0));
    }
}

fn image_of(dir: &Path) -> PathBuf {
    dir.with_extension("img")
}

fn mount(dir: &Path) {
    run(Command::new("mount")
        .args(["-o", "loop,noatime"])
        .arg(image_of(dir))
        .arg(dir));
}

fn run(command: &mut Command) {
    let output = command.output().expect("failed to start the command");
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
