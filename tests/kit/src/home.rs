//! Home directories of tests, so that no test reads or changes the cluster, login or cache of the user who
//! runs it.
//!
//! Each test has a [`Home`] for the programs that it starts. Libraries in the test's own process read the
//! environment, which all threads share: [`isolate_process!`](crate::isolate_process) changes that before
//! `main`. All homes are in one directory, which is removed when the process exits.

use std::cell::RefCell;
use std::fs::DirBuilder;
use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The variables that name where EggsFS keeps a user's files, and their directories in a home.
const DIRECTORIES: [(&str, &str); 4] = [
    ("XDG_CONFIG_HOME", ".config"),
    ("XDG_DATA_HOME", ".local/share"),
    ("XDG_STATE_HOME", ".local/state"),
    // Root ignores `XDG_CACHE_HOME`, and would use the cache of the whole host.
    ("EGGS_CACHE_DIR", ".cache/eggsfs"),
];
/// Variables that are set only for the programs under test. Cargo and other tools need the user's own values.
const PROGRAM_DIRECTORIES: [(&str, &str); 2] = [("XDG_CACHE_HOME", ".cache"), ("XDG_RUNTIME_DIR", RUNTIME)];
const RUNTIME: &str = ".run";
/// Variables that a user may have exported to work with a cluster.
const SETTINGS: [&str; 8] = [
    "EGGS_ADVERTISE",
    "EGGS_DATA",
    "EGGS_LISTEN",
    "EGGS_LOG",
    "EGGS_LOGIN_FILE",
    "EGGS_SECRET_FILE",
    "EGGS_SHUCKLE",
    "EGGS_TIMEOUT",
];

/// The directory with all homes of this process. Its name is random, so users and runs never share it.
static HOMES: LazyLock<PathBuf> = LazyLock::new(|| {
    let name = format!("eggs-tests-homes-{:x}", RandomState::new().hash_one(0));
    let path = std::env::temp_dir().join(name);
    create(&path, 0o755);
    // SAFETY: the function takes no arguments, does not unwind, and exists as long as the process.
    unsafe { libc::atexit(remove_homes) };
    path
});

thread_local! {
    /// The current test's home. Each test runs on its own thread.
    static CURRENT: RefCell<Option<Home>> = const { RefCell::new(None) };
}

/// A home directory that begins without data, settings or cache.
#[derive(Debug, Clone)]
pub struct Home(PathBuf);

impl Home {
    /// The home of the calling thread. A thread that a test starts has another one, unless it calls
    /// [`Home::enter`].
    pub fn current() -> Home {
        CURRENT.with_borrow_mut(|current| current.get_or_insert_with(Home::create).clone())
    }

    fn create() -> Home {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let path = HOMES.join(COUNT.fetch_add(1, Ordering::Relaxed).to_string());
        create(&path, 0o755);
        create(&path.join(RUNTIME), 0o700);
        Home(path)
    }

    /// Makes this the home of the calling thread.
    pub fn enter(self) {
        CURRENT.set(Some(self));
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Makes this the home of a program.
    pub fn give_to(&self, command: &mut Command) {
        command.env("HOME", &self.0);
        for (variable, directory) in DIRECTORIES.into_iter().chain(PROGRAM_DIRECTORIES) {
            command.env(variable, self.0.join(directory));
        }
    }

    /// Removes the variables that point into a home, so that a program derives its directories from `HOME`.
    pub fn remove_from(command: &mut Command) {
        for (variable, _) in DIRECTORIES.into_iter().chain(PROGRAM_DIRECTORIES) {
            command.env_remove(variable);
        }
    }
}

fn create(path: &Path, mode: u32) {
    let created = DirBuilder::new().mode(mode).create(path);
    created.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}

extern "C" fn remove_homes() {
    let _ = std::fs::remove_dir_all(&*HOMES);
}

/// Does the work of [`isolate_process!`](crate::isolate_process).
///
/// # Safety
/// The process must have only one thread.
#[doc(hidden)]
pub unsafe extern "C" fn replace_environment() {
    for variable in SETTINGS {
        // SAFETY: no other thread exists that could read the environment.
        unsafe { std::env::remove_var(variable) };
    }
    let home = Home::create();
    for (variable, directory) in DIRECTORIES {
        // SAFETY: no other thread exists that could read the environment.
        unsafe { std::env::set_var(variable, home.0.join(directory)) };
    }
}

/// Hides the user's login, data, cache and settings from this test program, and from programs that inherit
/// its environment. Call it once, at the top level.
#[macro_export]
macro_rules! isolate_process {
    () => {
        // The loader calls the functions of this section before `main`, while there is only one thread.
        #[used]
        #[unsafe(link_section = ".init_array")]
        static ISOLATE_PROCESS: unsafe extern "C" fn() = $crate::replace_environment;
    };
}
