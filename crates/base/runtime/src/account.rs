//! The unprivileged account that databases and brokers use when the manager runs as root.
//!
//! PostgreSQL does not start as root, and a network service should have no more privileges than it needs.

use std::path::Path;

use nix::unistd::{Gid, Uid, User};

use crate::useradd;

/// The account that child servers run under.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    name: String,
    uid: Uid,
    gid: Gid,
    needs_switch: bool,
}

/// An error from looking up, creating or using an account.
#[derive(Debug, thiserror::Error)]
pub enum AccountError {
    /// The account does not exist.
    #[error("account {0:?} does not exist: create it, or configure another account")]
    Unknown(String),
    /// An operation on the account database or the file system failed.
    #[error("account {name:?}: {action}: {source}")]
    System {
        name: String,
        /// The action that failed.
        action: &'static str,
        source: std::io::Error,
    },
}

impl Account {
    /// Returns the account for child servers: `name` if this process runs as root, and otherwise the process's own
    /// account.
    ///
    /// # Errors
    /// Fails if this process runs as root and `name` does not exist.
    pub fn for_children(name: &str) -> Result<Self, AccountError> {
        let system_error = |action, source: nix::Error| AccountError::System {
            name: name.into(),
            action,
            source: source.into(),
        };
        if Uid::effective().is_root() {
            let user = find_user(Some(name))
                .map_err(|error| system_error("look up", error))?
                .ok_or_else(|| AccountError::Unknown(name.into()))?;
            return Ok(Self {
                name: user.name,
                uid: user.uid,
                gid: user.gid,
                needs_switch: true,
            });
        }
        let current_user = find_user(None).map_err(|error| system_error("look up own account", error))?;
        let name = current_user.map_or_else(|| Uid::effective().to_string(), |user| user.name);
        Ok(Self {
            name,
            uid: Uid::effective(),
            gid: Gid::effective(),
            needs_switch: false,
        })
    }

    /// Like [`Self::for_children`], but creates a missing account, without a login shell or home directory.
    ///
    /// # Errors
    /// Fails if the account cannot be created.
    pub fn for_children_or_create(name: &str) -> Result<Self, AccountError> {
        Self::find_or_create(name, &[])
    }

    /// Like [`Self::for_children_or_create`], but uses IDs from 30000 to 39999, because the range for system accounts
    /// is small.
    ///
    /// # Errors
    /// Fails if the account cannot be created.
    pub fn for_tenant(name: &str) -> Result<Self, AccountError> {
        let range = [
            "-KSYS_UID_MIN=30000",
            "-KSYS_UID_MAX=39999",
            "-KSYS_GID_MIN=30000",
            "-KSYS_GID_MAX=39999",
        ];
        Self::find_or_create(name, &range)
    }

    fn find_or_create(name: &str, options: &[&str]) -> Result<Self, AccountError> {
        match Self::for_children(name) {
            Err(AccountError::Unknown(_)) => {}
            result => return result,
        }
        // The account can exist although `useradd` has failed or timed out, for example if another caller created it.
        let source = useradd::run(name, options).map_or_else(|error| error, std::io::Error::other);
        match Self::for_children(name) {
            Err(AccountError::Unknown(_)) => Err(AccountError::System {
                name: name.into(),
                action: "create it with useradd",
                source,
            }),
            result => result,
        }
    }

    /// Returns the user and group IDs that child processes switch to, or `None` if they keep this process's account.
    pub fn ids(&self) -> Option<(u32, u32)> {
        self.needs_switch.then(|| (self.uid.as_raw(), self.gid.as_raw()))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Makes `command` run under this account.
    pub fn apply(&self, command: &mut tokio::process::Command) {
        if self.needs_switch {
            command.uid(self.uid.as_raw()).gid(self.gid.as_raw());
        }
    }

    /// Changes the owner of `path` to this account. It is not recursive.
    ///
    /// # Errors
    /// Fails if `chown` fails.
    pub fn chown(&self, path: &Path) -> Result<(), AccountError> {
        if !self.needs_switch {
            return Ok(());
        }
        nix::unistd::chown(path, Some(self.uid), Some(self.gid)).map_err(|error| AccountError::System {
            name: self.name.clone(),
            action: "change a path's owner to the account",
            source: error.into(),
        })
    }
}

/// Looks up an account by name, or else the account of this process. It falls back to `getent`, because the static
/// agent cannot load the NSS modules that provide accounts from a directory service.
///
/// # Errors
/// Fails if the account database cannot be read.
pub fn find_user(name: Option<&str>) -> nix::Result<Option<User>> {
    let found = name.map_or_else(|| User::from_uid(Uid::effective()), User::from_name)?;
    Ok(found.or_else(|| {
        let key = name.map_or_else(|| Uid::effective().to_string(), str::to_owned);
        // A machine without `getent` has no NSS modules either.
        let output = std::process::Command::new("getent")
            .args(["passwd", "--", &key])
            .output()
            .ok()?;
        let line = String::from_utf8(output.stdout).ok()?;
        let [name, _, uid, gid, _, dir, shell] = line.trim_end().split(':').collect::<Vec<_>>().try_into().ok()?;
        Some(User {
            name: name.into(),
            passwd: std::ffi::CString::default(),
            uid: Uid::from_raw(uid.parse().ok()?),
            gid: Gid::from_raw(gid.parse().ok()?),
            gecos: std::ffi::CString::default(),
            dir: dir.into(),
            shell: shell.into(),
        })
    }))
}
