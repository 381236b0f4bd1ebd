//! What a client remembers of its passes. `admission` asks for them.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use eggs_proto::limits::EPOCH;
use eggs_proto::pb;
use parking_lot::Mutex;

use crate::connection::login::Login;
use crate::connection::renewal::Renewal;
use crate::connection::shared::Shared;
use crate::connection::visitors::PassIssuer;

/// A client that is refused again and again asks for a new pass this often, after a first burst.
const DENIED_EVERY: Duration = Duration::from_millis(500);
const DENIED_BURST: u32 = 8;

/// By what a client gets its passes.
#[derive(Debug)]
pub(crate) enum Source {
    Login(Login),
    /// An access key, which the client of a gateway asks for.
    Key {
        gateway: Arc<Shared>,
        id: String,
        user: String,
    },
    /// The dashboard.
    Issuer(Box<dyn PassIssuer>),
}

/// The results of asking for passes.
#[derive(Debug)]
pub(crate) struct Passes {
    pub source: Source,
    /// The file that the login was read from. Unset if a program has given it.
    pub file: OnceLock<PathBuf>,
    /// Addresses of the registry that are in the file, or that this client has tried to add.
    pub kept: Mutex<Vec<String>>,
    pub renewal: Renewal,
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
    /// The role and the grants of the last pass. `None`: the registry does not accept the login.
    pub rights: Option<(pb::UserRole, Vec<pb::Grant>)>,
    /// The ways of the last pass. Others count as other rights.
    pub ways: Vec<u64>,
    /// The uid and gid of the last pass.
    pub owner: Option<pb::Owner>,
    /// The count of the first pass with these rights.
    pub rights_since: u64,
    /// When the whole of `DENIED_BURST` is free again.
    rested_at: Option<Instant>,
}

impl Source {
    pub fn login(&self) -> Option<&Login> {
        match self {
            Source::Login(login) => Some(login),
            Source::Key { .. } | Source::Issuer(_) => None,
        }
    }

    pub fn user(&self) -> &str {
        match self {
            Source::Login(login) => &login.name,
            Source::Key { user, .. } => user,
            Source::Issuer(issuer) => issuer.user(),
        }
    }
}

impl Passes {
    pub fn new(source: Source) -> Passes {
        let kept = Mutex::new(source.login().map(|login| login.addresses.clone()).unwrap_or_default());
        Passes {
            source,
            file: OnceLock::new(),
            kept,
            renewal: Renewal::default(),
            asked: Mutex::default(),
            asking: tokio::sync::Mutex::default(),
        }
    }

    pub fn is_due(&self) -> bool {
        self.asked.lock().at.is_some_and(|at| at.elapsed() > EPOCH)
    }
}

impl Asked {
    pub fn take(&mut self, pass: &pb::Pass) {
        let rights = Some((pass.role(), pass.grants.clone()));
        (self.at, self.passes) = (Some(Instant::now()), self.passes + 1);
        self.owner = pass.owner;
        if self.rights != rights || self.ways != pass.ways {
            self.ways.clone_from(&pass.ways);
            (self.rights, self.rights_since) = (rights, self.passes);
        }
    }

    /// Whether a request that was denied is a reason to ask for a pass now.
    pub fn may_ask_after_denial(&mut self, now: Instant) -> bool {
        let rested_at = self.rested_at.map_or(now, |at| at.max(now)) + DENIED_EVERY;
        let may = rested_at <= now + DENIED_EVERY * DENIED_BURST;
        if may {
            self.rested_at = Some(rested_at);
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denials_cause_few_requests() {
        let mut asked = Asked::default();
        let start = Instant::now();
        let mut count = |now| (0..100).filter(|_| asked.may_ask_after_denial(now)).count();
        assert_eq!(count(start), DENIED_BURST as usize);
        assert_eq!(count(start + DENIED_EVERY), 1);
        assert_eq!(count(start + DENIED_EVERY * 100), DENIED_BURST as usize);
    }
}
