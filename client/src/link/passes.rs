//! What a client with a login remembers of its passes. `admission` asks for them.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Instant;

use eggs_proto::limits::EPOCH;
use parking_lot::Mutex;

use crate::link::login::Login;
use crate::types::UserRole;

/// A login, and the results of asking for passes.
#[derive(Debug)]
pub(crate) struct Passes {
    pub login: Login,
    /// The file that the login was read from. Unset if a program has given it.
    pub file: OnceLock<PathBuf>,
    /// Addresses of the registry that are in the file, or that this client has tried to add.
    pub kept: Mutex<Vec<String>>,
    pub asked: Mutex<Asked>,
    /// Held by the task that asks for a pass.
    pub asking: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
pub(crate) struct Asked {
    /// When the registry was asked last.
    pub at: Option<Instant>,
    /// How many passes have come.
    pub passes: u64,
    /// That of the last pass. `None`: the registry does not accept the login.
    pub role: Option<UserRole>,
}

impl Passes {
    pub fn new(login: Login) -> Passes {
        let kept = Mutex::new(login.addresses.clone());
        Passes {
            login,
            file: OnceLock::new(),
            kept,
            asked: Mutex::default(),
            asking: tokio::sync::Mutex::default(),
        }
    }

    pub fn is_due(&self) -> bool {
        self.asked.lock().at.is_some_and(|at| at.elapsed() > EPOCH)
    }
}
