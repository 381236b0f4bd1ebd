//! A second user of this machine, who has no access to the first user's closed cluster.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use rustix::process::geteuid;
use tempfile::TempDir;

use crate::{Home, TOO_LONG, binary, run, scratch};

/// The id of a user who need not exist. It differs from `nobody`, which in containers also stands for all
/// unmapped users.
const OTHER: u32 = 54_321;

/// A user other than the one running the tests. The user's folder has its own `eggsctl`, because the build
/// folder may be private.
#[derive(Debug)]
pub struct OtherUser {
    home: TempDir,
}

impl OtherUser {
    /// # Panics
    /// When the tests do not run as root, the folder cannot be made, or the program does not run there.
    #[expect(clippy::new_without_default, reason = "it makes a directory and runs a program")]
    pub fn new() -> OtherUser {
        assert!(geteuid().is_root(), "only root can run programs as another user");
        let user = OtherUser { home: scratch() };
        chown(user.home(), Some(OTHER), Some(OTHER)).expect("chown");
        let built = binary("eggsctl");
        let own = user.home().join("eggsctl");
        // A link costs nothing, but both folders must be on one file system.
        fs::hard_link(&built, &own).or_else(|_| fs::copy(&built, &own).map(drop)).expect("a program");
        let mut version = Command::new(own);
        become_user(&mut version, user.home());
        run(version.arg("--version"), b"", TOO_LONG).ok();
        user
    }

    /// The user's folder.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Makes a command run as this user.
    pub fn runs(&self, command: &mut Command) {
        become_user(command, self.home());
    }
}

/// Makes a command run as the user whose home and settings are in `home`.
pub(crate) fn become_user(command: &mut Command, home: &Path) {
    Home::remove_from(command);
    command.uid(OTHER).gid(OTHER).current_dir(home).env("HOME", home);
    command.env("XDG_CONFIG_HOME", home.join("config")).env("XDG_STATE_HOME", home.join("state"));
}
