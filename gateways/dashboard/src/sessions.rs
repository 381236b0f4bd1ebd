//! Login links and the browser sessions that they are exchanged for (DB-1).
//!
//! Both are random tokens that stand for a user's access token (pass). They are kept only in this replica's
//! memory, so they need no quorum and end with the process (ADR 0054).
//!
//! Revoking a grant invalidates the user's pass, and adding a grant does not update it. A session therefore
//! asks the registry for the current pass.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, header};
use data_encoding::HEXLOWER;
use eggs_daemon::gate::Gate;
use eggs_proto::access::Role;
use eggs_proto::pass::Pass;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::error::{ApiErrorCode, Result};
use crate::passes::{self, UserPasses};

pub(crate) const LINK_LIFETIME: Duration = Duration::from_secs(10 * 60);
const SESSION_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// A session that is in use learns of a new grant within this time.
pub(crate) const PASS_AGE_MAX: Duration = Duration::from_secs(5);
/// How long a request with a valid access token (pass) waits for a newer one. The wait is limited because the
/// dashboard must also work while the registry has no leader.
const NEWER_PASS_WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of links, and of sessions, per user. At the limit, a new one evicts that user's oldest, so
/// users cannot evict each other's.
const PER_USER_MAX: usize = 32;
/// Cookie attributes: scripts cannot read the cookie, other sites cannot make a browser send it, and it never
/// travels in plain text.
const ATTRIBUTES: &str = "Path=/; Secure; HttpOnly; SameSite=Strict";

#[derive(Debug)]
pub(crate) struct Sessions {
    /// Name of the session cookie. Browsers share cookies between ports, so each process uses its own name.
    cookie: String,
    links: Mutex<Tokens>,
    sessions: Mutex<Tokens>,
}

/// Access tokens (passes), keyed by the hash of the link or session token, so that the timing of a lookup
/// reveals nothing about that token.
#[derive(Debug, Default)]
struct Tokens(BTreeMap<[u8; 32], TokenEntry>);

#[derive(Debug)]
struct TokenEntry {
    pass: Pass,
    end: Instant,
    /// When the registry was last asked for a newer access token (pass).
    asked_at: Option<Instant>,
}

impl TokenEntry {
    fn valid_pass(&self, gate: &Gate, now: Instant) -> Option<Pass> {
        gate.renewed(&self.pass).filter(|_| now < self.end)
    }

    /// Returns whether the registry can be asked to renew this entry's access token (pass).
    fn is_renewable(&self, now: Instant) -> bool {
        self.pass.id != 0 && now < self.end
    }
}

impl Sessions {
    pub fn new() -> Sessions {
        let cookie = format!("__Host-eggs-{:016x}", eggs_wire::entropy());
        Sessions { cookie, links: Mutex::default(), sessions: Mutex::default() }
    }

    /// Creates a login link and returns its token.
    pub fn link(&self, pass: Pass, now: Instant) -> Result<String> {
        self.links.lock().add(pass, now + LINK_LIFETIME)
    }

    /// Consumes a single-use login link and returns its access token (pass).
    pub fn take_link(&self, link: &str, gate: &Gate, now: Instant) -> Result<Pass> {
        let found = self.links.lock().0.remove(&hash(link));
        found.and_then(|held| held.valid_pass(gate, now)).ok_or_else(|| {
            ApiErrorCode::Login
                .with("this link has already been used or has expired: `eggsctl dashboard` prints a new one")
        })
    }

    /// Begins a session. Returns the value of `Set-Cookie`.
    pub fn log_in(&self, pass: Pass, now: Instant) -> Result<String> {
        let token = self.sessions.lock().add(pass, now + SESSION_LIFETIME)?;
        Ok(format!("{}={token}; Max-Age={}; {ATTRIBUTES}", self.cookie, SESSION_LIFETIME.as_secs()))
    }

    /// Ends the session of a request, if it has one. Returns the value of `Set-Cookie`.
    pub fn log_out(&self, headers: &HeaderMap) -> String {
        if let Some(token) = self.cookie_in(headers) {
            self.sessions.lock().0.remove(&hash(token));
        }
        format!("{}=; Max-Age=0; {ATTRIBUTES}", self.cookie)
    }

    /// Returns the token in the request's cookie, without validating it.
    pub fn cookie_in<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let lines = headers.get_all(header::COOKIE).iter();
        let pairs = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b';'));
        let mut pairs = pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
        pairs.find_map(|(name, token)| (name == self.cookie).then_some(token))
    }

    /// Returns the session's access token (pass), unless the session has ended.
    pub fn find(&self, token: &str, gate: &Gate, now: Instant) -> Option<Pass> {
        self.sessions.lock().0.get(&hash(token))?.valid_pass(gate, now)
    }

    /// Like [`Sessions::find`], but for the listener, which cannot wait for the registry. If the session's
    /// access token (pass) is no longer valid, returns one without any rights, which lets the request get as
    /// far as [`Sessions::refresh`].
    pub fn at_port(&self, token: &str, gate: &Gate, now: Instant) -> Option<Pass> {
        let sessions = self.sessions.lock();
        let held = sessions.0.get(&hash(token))?;
        let Pass { name, number, .. } = &held.pass;
        let powerless =
            || Pass { name: name.clone(), role: Role::Stranger, number: *number, ..Pass::default() };
        held.valid_pass(gate, now).or_else(|| held.is_renewable(now).then(powerless))
    }

    /// Replaces the session's access token (pass) with the user's current one if it is invalid or older than
    /// `age_max`. The session ends if the registry issues no pass, or one with a different role. Fails if the
    /// pass is invalid and the registry does not respond.
    pub async fn refresh(
        &self,
        token: &str,
        gate: &Gate,
        passes: &UserPasses,
        age_max: Duration,
    ) -> Result<()> {
        let Some(earlier) = self.due(token, gate, age_max, Instant::now()) else { return Ok(()) };
        let is_good = gate.is_good(&earlier);
        let wait_max = if is_good { NEWER_PASS_WAIT_MAX } else { passes::TIMEOUT };
        let present = match timeout(wait_max, passes.after(&earlier)).await {
            Ok(Ok(present)) => present,
            _ if is_good => return Ok(()),
            _ => {
                return Err(ApiErrorCode::Unavailable
                    .with("your permissions have changed, and the registry is not responding"));
            }
        };
        let mut sessions = self.sessions.lock();
        match (sessions.0.get_mut(&hash(token)), present) {
            // Replies to concurrent requests may arrive out of order.
            (Some(held), Some(present)) if present.number < held.pass.number => {}
            (Some(held), Some(present)) if present.role == held.pass.role => held.pass = present,
            _ => drop(sessions.0.remove(&hash(token))),
        }
        Ok(())
    }

    /// Returns the session's access token (pass) if it is time to request a newer one.
    fn due(&self, token: &str, gate: &Gate, age_max: Duration, now: Instant) -> Option<Pass> {
        let mut sessions = self.sessions.lock();
        let held = sessions.0.get_mut(&hash(token)).filter(|held| held.is_renewable(now))?;
        if gate.is_good(&held.pass) && held.asked_at.is_some_and(|asked_at| now < asked_at + age_max) {
            return None;
        }
        held.asked_at = Some(now);
        Some(held.pass.clone())
    }

    /// Renews the access tokens (passes) of idle sessions, and drops expired links and sessions.
    pub fn sweep(&self, gate: &Gate, now: Instant) {
        for tokens in [&self.links, &self.sessions] {
            tokens.lock().0.retain(|_, held| {
                let renewed = held.valid_pass(gate, now);
                renewed.map(|renewed| held.pass = renewed).is_some() || held.is_renewable(now)
            });
        }
    }
}

impl Tokens {
    fn add(&mut self, pass: Pass, end: Instant) -> Result<String> {
        let mut random = [0; 32];
        getrandom::fill(&mut random).map_err(|error| ApiErrorCode::Unavailable.with(error))?;
        let own = || self.0.iter().filter(|(_, other)| other.pass.name == pass.name);
        let oldest = own().min_by_key(|(_, held)| held.end).map(|(hash, _)| *hash);
        if let Some(oldest) = oldest.filter(|_| own().count() >= PER_USER_MAX) {
            self.0.remove(&oldest);
        }
        let token = HEXLOWER.encode(&random);
        self.0.insert(hash(&token), TokenEntry { pass, end, asked_at: None });
        Ok(token)
    }
}

fn hash(token: &str) -> [u8; 32] {
    blake3::hash(token.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use eggs_daemon::Secret;
    use eggs_proto::pb;

    use super::*;

    fn pass(name: &str, number: u64) -> Pass {
        Pass { name: name.to_owned(), role: Role::Writer, number, epoch: 0, ..Pass::default() }
    }

    fn session(sessions: &Sessions, pass: Pass, gate: &Gate, now: Instant) -> String {
        let pass = sessions.take_link(&sessions.link(pass, now).unwrap(), gate, now).unwrap();
        let cookie = sessions.log_in(pass, now).unwrap();
        let sent = format!("other=1; {}", cookie.split(';').next().unwrap());
        let headers = HeaderMap::from_iter([(header::COOKIE, sent.parse().unwrap())]);
        sessions.cookie_in(&headers).unwrap().to_owned()
    }

    #[test]
    fn links_and_sessions_expire() {
        let sessions = Sessions::new();
        let secret = Secret::from_bytes([1; 32]);
        let now = Instant::now();
        let link = sessions.link(pass("ann", 1), now).unwrap();
        assert!(sessions.find(&link, secret.gate(), now).is_none(), "a link is no session");
        assert!(sessions.take_link(&link, secret.gate(), now + LINK_LIFETIME).is_err());
        let token = session(&sessions, pass("ann", 1), secret.gate(), now);
        assert!(sessions.take_link(&token, secret.gate(), now).is_err(), "a session is no link");
        assert!(sessions.find(&token, secret.gate(), now + SESSION_LIFETIME / 2).is_some());
        assert!(sessions.find(&token, secret.gate(), now + SESSION_LIFETIME).is_none());
    }

    #[test]
    fn idle_session_outlives_its_access_token_but_ends_when_its_user_is_removed() {
        let sessions = Sessions::new();
        let secret = Secret::from_bytes([1; 32]);
        let now = Instant::now();
        let gate = secret.gate();
        let [ann, bob] = [pass("ann", 1), pass("bob", 2)].map(|pass| session(&sessions, pass, gate, now));
        for epoch in 1..20 {
            // The registry lists a removed user for four epochs only.
            let removed = if (5..9).contains(&epoch) { vec![2] } else { Vec::new() };
            gate.learn(&pb::Access { closed: true, epoch, removed });
            sessions.sweep(gate, now);
            assert_eq!(sessions.find(&ann, gate, now).map(|pass| pass.epoch), Some(epoch));
            assert_eq!(sessions.find(&bob, gate, now).is_some(), epoch < 5);
        }
    }

    #[test]
    fn session_limit_evicts_only_sessions_of_the_same_user() {
        let sessions = Sessions::new();
        let secret = Secret::from_bytes([1; 32]);
        let now = Instant::now();
        let ann = session(&sessions, pass("ann", 1), secret.gate(), now);
        for _ in 0..2 * PER_USER_MAX {
            session(&sessions, pass("bob", 2), secret.gate(), now + LINK_LIFETIME);
        }
        assert!(sessions.find(&ann, secret.gate(), now).is_some());
        assert_eq!(sessions.sessions.lock().0.len(), PER_USER_MAX + 1);
    }
}
