//! Finds out whether a server that has exited during its start would also fail without its data.

use std::path::Path;
use std::time::Duration;

use super::installed::version_of;
use super::programs::Programs;
use super::server_settings;
use crate::{DatabaseError, run_program};

const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The directories that PostgreSQL opens when it creates its shared memory.
const SUBDIRECTORIES: [&str; 2] = ["pg_notify", "pg_dynshmem"];

impl Programs {
    /// Lets PostgreSQL load the server's settings and allocate its memory in an empty directory, as `initdb` does.
    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    pub(super) async fn start_without_data(&self) -> Result<(), DatabaseError> {
        let is_installed = |version: &u32| self.layout.installed.bin_dir(*version).is_ok();
        // No settings could start data of an unknown version.
        let Some(version) = version_of(&self.layout.data).filter(is_installed) else {
            return Ok(());
        };
        let dir = self.reset_staging_dir("start-check")?;
        self.create_private_dir(&dir)?;
        for name in SUBDIRECTORIES {
            self.create_private_dir(&dir.join(name))?;
        }
        let settings_file = self.layout.data.join(server_settings::FILE);
        let settings = std::fs::read_to_string(&settings_file).map_err(DatabaseError::file("read", &settings_file))?;
        self.write_secret(&dir.join("postgresql.conf"), &settings)?;
        self.write_secret(&dir.join("PG_VERSION"), &format!("{version}\n"))?;

        let mut command = self.command("postgres");
        match version {
            ..15 => command.args(["--boot", "-x0"]),
            _ => command.arg("--check"),
        };
        command.arg("-D").arg(&dir);
        command.args(["-c", "log_min_messages=fatal", "-c", "log_line_prefix="]);
        let outcome = run_program("postgres", command, CHECK_TIMEOUT).await;
        std::fs::remove_dir_all(&dir).map_err(DatabaseError::file("remove", &dir))?;
        outcome
            .map(drop)
            .map_err(|error| DatabaseError::CannotStart(Box::new(error)))
    }

    fn create_private_dir(&self, dir: &Path) -> Result<(), DatabaseError> {
        use std::os::unix::fs::DirBuilderExt;
        let created = std::fs::DirBuilder::new().mode(0o700).create(dir);
        created.map_err(DatabaseError::file("create", dir))?;
        Ok(self.account.chown(dir)?)
    }
}
