//! The state of a client's passes (access tokens). The `admission` module requests them.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use eggs_proto::limits::EPOCH;
use eggs_proto::pb;
use parking_lot::Mutex;

use crate::connection::login::Login;
use crate::connection::renewal::LoginRenewal;
use crate::connection::shared::ClientShared;
use crate::connection::visitors::PassIssuer;

/// Minimum interval between requests for an access token (pass) from a client that is denied repeatedly,
/// after an initial burst.
const DENIED_EVERY: Duration = Duration::from_millis(500);
const DENIED_BURST: u32 = 8;

/// The source from which a client obtains its access tokens (passes).
#[derive(Debug)]
pub(crate) enum PassSource {
    Login(Login),
    /// An S3 access key. The gateway's own client fetches the access tokens for it.
    Key {
        gateway: Arc<ClientShared>,
        id: String,
        user: String,
    },
    /// An issuer that signs access tokens itself, used by the dashboard.
    Issuer(Box<dyn PassIssuer>),
}

/// Obtains a client's access tokens (passes), and caches the results of those requests.
#[derive(Debug)]
pub(crate) struct PassState {
    pub source: PassSource,
    /// The file that the login was read from. Unset if a program supplied the login directly.
    pub file: OnceLock<PathBuf>,
    /// Addresses of the registry that are in the login file, or that this client has tried to add to it.
    pub kept: Mutex<Vec<String>>,
    pub renewal: LoginRenewal,
    pub asked: Mutex<PassHistory>,
    /// Locked by the task that is requesting an access token (pass).
    pub asking: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
pub(crate) struct PassHistory {
    /// When an access token (pass) was last requested from the registry.
    pub at: Option<Instant>,
    /// Number of access tokens (passes) received so far.
    pub passes: u64,
    /// The role and the grants in the latest access token. `None` if the registry does not accept the login.
    pub rights: Option<(pb::UserRole, Vec<pb::Grant>)>,
    /// The ancestor directories of access areas (ways) in the latest access token. A change to them counts as
    /// a change of rights.
    pub ways: Vec<u64>,
    /// The uid and gid in the latest access token.
    pub owner: Option<pb::Owner>,
    /// The value of `passes` when the current rights were first received.
    pub rights_since: u64,
    /// When the rate limiter will again allow a full `DENIED_BURST`.
    rested_at: Option<Instant>,
}

impl PassSource {
    pub fn login(&self) -> Option<&Login> {
        match self {
            PassSource::Login(login) => Some(login),
            PassSource::Key { .. } | PassSource::Issuer(_) => None,
        }
    }

    pub fn user(&self) -> &str {
        match self {
            PassSource::Login(login) => &login.name,
            PassSource::Key { user, .. } => user,
            PassSource::Issuer(issuer) => issuer.user(),
        }
    }
}

impl PassState {
    pub fn new(source: PassSource) -> PassState {
        let kept = Mutex::new(source.login().map(|login| login.addresses.clone()).unwrap_or_default());
        PassState {
            source,
            file: OnceLock::new(),
            kept,
            renewal: LoginRenewal::default(),
            asked: Mutex::default(),
            asking: tokio::sync::Mutex::default(),
        }
    }

    pub fn is_due(&self) -> bool {
        self.asked.lock().at.is_some_and(|at| at.elapsed() > EPOCH)
    }
}

impl PassHistory {
    pub fn take(&mut self, pass: &pb::Pass) {
        let rights = Some((pass.role(), pass.grants.clone()));
        (self.at, self.passes) = (Some(Instant::now()), self.passes + 1);
        self.owner = pass.owner;
        if self.rights != rights || self.ways != pass.ways {
            self.ways.clone_from(&pass.ways);
            (self.rights, self.rights_since) = (rights, self.passes);
        }
    }

    /// Returns whether the rate limit allows requesting a new access token (pass) after a denied request. If
    /// so, counts that request against the limit.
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
    fn denials_trigger_only_rate_limited_access_token_renewals() {
        let mut asked = PassHistory::default();
        let start = Instant::now();
        let mut count = |now| (0..100).filter(|_| asked.may_ask_after_denial(now)).count();
        assert_eq!(count(start), DENIED_BURST as usize);
        assert_eq!(count(start + DENIED_EVERY), 1);
        assert_eq!(count(start + DENIED_EVERY * 100), DENIED_BURST as usize);
    }
}
