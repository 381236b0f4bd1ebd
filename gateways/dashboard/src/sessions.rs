//! Login links and the browser sessions that they are exchanged for (DB-1).
//!
//! Both are random tokens that stand for a user's access token (pass). Only this replica knows them, so they
//! need no quorum (ADR 0054). Links end with the process, and `file` keeps the sessions across restarts.
//!
//! Revoking a grant invalidates the user's pass, and adding a grant does not update it. A session therefore
//! asks the registry for the current pass.

mod file;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::{HeaderMap, header};
use data_encoding::HEXLOWER;
use eggs_daemon::Secret;
use eggs_daemon::gate::Gate;
use eggs_proto::access::Role;
use eggs_proto::pass::Pass;
use parking_lot::Mutex;
use tokio::time::timeout;

use self::file::{SessionFile, StoredSession};
use crate::error::{ApiErrorCode, Result};
use crate::passes::{self, UserPasses};

pub(crate) const LINK_LIFETIME: Duration = Duration::from_mins(10);
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_hours(30 * 24);
/// The lifetime of a session whose user does not want to stay logged in.
pub(crate) const SHORT_SESSION_LIFETIME: Duration = Duration::from_hours(24);
/// The key-derivation context for the key that hashes tokens and signs stored sessions. A stored session is
/// therefore of no use as an access token (pass), or in a cluster with another secret.
const KEY_PURPOSE: &str = "EggsFS 2027-01-09 sessions of the dashboard";
/// A session's id is this many bytes of its token's hash.
const ID_BYTES: usize = 8;
/// The stored time of a session's last use may be this old.
const STORED_USE_AGE_MAX: Duration = Duration::from_hours(1);
/// A session that is in use learns of a new grant within this time.
pub(crate) const PASS_AGE_MAX: Duration = Duration::from_secs(5);
/// How long a request with a valid access token (pass) waits for a newer one. The wait is limited because the
/// dashboard must also work while the registry has no leader.
const NEWER_PASS_WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of links, and of sessions, per user. At the limit, a new one evicts that user's idlest, so
/// users cannot evict each other's.
const PER_USER_MAX: usize = 32;
/// Cookie attributes: scripts cannot read the cookie, other sites cannot make a browser send it, and it never
/// travels in plain text.
const ATTRIBUTES: &str = "Path=/; Secure; HttpOnly; SameSite=Strict";

#[derive(Debug)]
pub(crate) struct Sessions {
    /// Name of the session cookie. Browsers share cookies between ports, so each registry uses its own name.
    cookie: String,
    key: [u8; 32],
    links: Mutex<Tokens>,
    sessions: Arc<Mutex<Tokens>>,
    /// The lock orders the writes, so that an older list never replaces a newer one.
    file: Arc<tokio::sync::Mutex<SavedSessions>>,
}

#[derive(Debug)]
struct SavedSessions {
    file: SessionFile,
    saved_at: SystemTime,
}

/// Access tokens (passes), keyed by the hash of the link or session token, so that the timing of a lookup
/// reveals nothing about that token.
#[derive(Debug, Default)]
struct Tokens(BTreeMap<[u8; 32], TokenEntry>);

#[derive(Debug)]
struct TokenEntry {
    pass: Pass,
    /// False for a session that was read from the file, until the registry has confirmed its user. The user may
    /// have been removed while this process was not running.
    is_confirmed: bool,
    /// When the registry was last asked for a newer access token (pass).
    asked_at: Option<Instant>,
    /// For a link, the latest time at which its session may end.
    session_end_max: Option<SystemTime>,
    facts: SessionFacts,
}

/// The properties by which people recognize a session.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct SessionFacts {
    /// The browser's `User-Agent`.
    pub browser: String,
    pub began: SystemTime,
    pub used: SystemTime,
    pub end: SystemTime,
}

/// One session in a list.
#[derive(Debug)]
pub(crate) struct ListedSession {
    pub id: String,
    pub user: String,
    pub facts: SessionFacts,
}

impl SessionFacts {
    pub fn new(browser: String, now: SystemTime, end: SystemTime) -> SessionFacts {
        SessionFacts { browser, began: now, used: now, end }
    }
}

impl TokenEntry {
    fn new(pass: Pass, facts: SessionFacts) -> TokenEntry {
        TokenEntry { pass, is_confirmed: true, asked_at: None, session_end_max: None, facts }
    }

    fn valid_pass(&self, gate: &Gate, now: SystemTime) -> Option<Pass> {
        if now >= self.facts.end {
            return None;
        }
        if has_no_user(&self.pass) {
            return Some(Pass { epoch: gate.access().epoch, ..self.pass.clone() });
        }
        gate.renewed(&self.pass).filter(|_| self.is_confirmed)
    }

    /// Returns whether the registry can be asked to renew this entry's access token (pass).
    fn is_renewable(&self, now: SystemTime) -> bool {
        self.pass.id != 0 && now < self.facts.end
    }
}

/// Returns whether a pass stands for the local user or the cluster secret, which the registry does not list.
fn has_no_user(pass: &Pass) -> bool {
    pass.id == 0 && pass.number == 0
}

/// Returns whether the holder of `viewer` may list and revoke the sessions that stand for `pass`.
fn may_manage(viewer: &Pass, pass: &Pass) -> bool {
    let is_own = viewer.name == pass.name && viewer.id == pass.id;
    // A link with a lower role may have been given to somebody else.
    let is_stronger = viewer.is_lowered && (!pass.is_lowered || pass.highest_role() > viewer.highest_role());
    viewer.role >= Role::Admin || is_own && !is_stronger
}

fn id_of(hash: &[u8; 32]) -> String {
    HEXLOWER.encode(&hash[..ID_BYTES])
}

impl Sessions {
    /// Reads the sessions that are stored in the registry's `directory`.
    pub fn open(secret: &Secret, directory: &Path) -> Sessions {
        let key = blake3::derive_key(KEY_PURPOSE, &secret.to_array());
        let name = blake3::keyed_hash(&key, directory.as_os_str().as_encoded_bytes());
        let file = SessionFile::in_directory(directory);
        let restore = |StoredSession { token_hash, pass, facts }| {
            let entry =
                TokenEntry { is_confirmed: false, ..TokenEntry::new(Pass::open(&pass, &key)?, facts) };
            Some((blake3::Hash::from_hex(token_hash).ok()?.into(), entry))
        };
        Sessions {
            cookie: format!("__Host-eggs-{}", id_of(name.as_bytes())),
            key,
            links: Mutex::default(),
            sessions: Arc::new(Mutex::new(Tokens(file.read().into_iter().filter_map(restore).collect()))),
            file: Arc::new(tokio::sync::Mutex::new(SavedSessions { file, saved_at: SystemTime::now() })),
        }
    }

    /// Writes the sessions to their file.
    ///
    /// # Errors
    /// Fails if sessions that have ended may come back after a restart.
    pub async fn save(&self) -> Result<()> {
        let key = self.key;
        let sessions = Arc::clone(&self.sessions);
        let file = Arc::clone(&self.file);
        // The task finishes even if the request is cancelled.
        let saving = tokio::task::spawn_blocking(move || {
            let mut saved = file.blocking_lock();
            saved.saved_at = SystemTime::now();
            let store = |(hash, held): (&[u8; 32], &TokenEntry)| StoredSession {
                token_hash: HEXLOWER.encode(hash),
                pass: held.pass.sign(&key),
                facts: held.facts.clone(),
            };
            let stored: Vec<_> = sessions.lock().0.iter().map(store).collect();
            saved.file.replace(&stored)
        });
        saving.await.unwrap_or_else(|failed| Err(failed.into())).map_err(|error| {
            ApiErrorCode::Unavailable
                .with(format_args!("cannot record the change of sessions on disk: {error}"))
        })
    }

    /// Saves the sessions if the stored time of a session's last use is out of date.
    pub async fn save_use(&self) -> Result<()> {
        let due = self.file.lock().await.saved_at + STORED_USE_AGE_MAX;
        let is_due = self.sessions.lock().0.values().any(|held| held.facts.used > due);
        if is_due { self.save().await } else { Ok(()) }
    }

    /// Creates a login link and returns its token. The link's session ends by `session_end_max`.
    pub fn link(&self, pass: Pass, session_end_max: Option<SystemTime>, now: SystemTime) -> Result<String> {
        let facts = SessionFacts::new(String::new(), now, now + LINK_LIFETIME);
        self.add(&self.links, TokenEntry { session_end_max, ..TokenEntry::new(pass, facts) })
    }

    /// Consumes a single-use login link. Returns its access token (pass), and the latest end of its session.
    pub fn take_link(&self, link: &str, gate: &Gate, now: SystemTime) -> Result<(Pass, Option<SystemTime>)> {
        let found = self.links.lock().0.remove(&self.hash(link));
        found.and_then(|held| Some((held.valid_pass(gate, now)?, held.session_end_max))).ok_or_else(|| {
            ApiErrorCode::Login
                .with("this link has already been used or has expired: `eggsctl dashboard` prints a new one")
        })
    }

    /// Begins a session. Returns the value of `Set-Cookie`.
    pub fn log_in(&self, pass: Pass, facts: SessionFacts) -> Result<String> {
        let seconds = facts.end.duration_since(facts.began).unwrap_or_default().as_secs();
        let token = self.add(&self.sessions, TokenEntry::new(pass, facts))?;
        Ok(format!("{}={token}; Max-Age={seconds}; {ATTRIBUTES}", self.cookie))
    }

    /// Ends the session of a request. Returns whether it had one.
    pub fn log_out(&self, headers: &HeaderMap) -> bool {
        self.cookie_in(headers).and_then(|token| self.sessions.lock().0.remove(&self.hash(token))).is_some()
    }

    /// Returns the value of `Set-Cookie` that removes the session's cookie.
    pub fn no_cookie(&self) -> String {
        format!("{}=; Max-Age=0; {ATTRIBUTES}", self.cookie)
    }

    /// Returns the session of a request, without validating it.
    pub fn of_request(&self, headers: &HeaderMap) -> Option<ListedSession> {
        let hash = self.hash(self.cookie_in(headers)?);
        self.sessions.lock().0.get(&hash).map(|held| listed(&hash, held))
    }

    /// Lists the sessions that the holder of `viewer` may see: the user's own, or all of them for an admin.
    pub fn list(&self, viewer: &Pass, now: SystemTime) -> Vec<ListedSession> {
        let sessions = self.sessions.lock();
        let visible =
            sessions.0.iter().filter(|(_, held)| may_manage(viewer, &held.pass) && now < held.facts.end);
        visible.map(|(hash, held)| listed(hash, held)).collect()
    }

    /// Ends a session, and returns the name of its user. That user's unused links end too, because the session
    /// may have created them.
    pub fn revoke(&self, viewer: &Pass, id: &str) -> Option<String> {
        let is_meant =
            |hash: &[u8; 32], held: &mut TokenEntry| id_of(hash) == id && may_manage(viewer, &held.pass);
        let (_, revoked) = self.sessions.lock().0.extract_if(.., is_meant).next()?;
        self.links.lock().0.retain(|_, link| link.pass.name != revoked.pass.name);
        Some(revoked.pass.name)
    }

    /// Returns the token in the request's cookie, without validating it.
    pub fn cookie_in<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let lines = headers.get_all(header::COOKIE).iter();
        let pairs = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b';'));
        let mut pairs = pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
        pairs.find_map(|(name, token)| (name == self.cookie).then_some(token))
    }

    /// Returns the session's access token (pass), unless the session has ended.
    pub fn find(&self, token: &str, gate: &Gate, now: SystemTime) -> Option<Pass> {
        let mut sessions = self.sessions.lock();
        let held = sessions.0.get_mut(&self.hash(token))?;
        let pass = held.valid_pass(gate, now)?;
        held.facts.used = now;
        Some(pass)
    }

    /// Like [`Sessions::find`], but for the listener, which cannot wait for the registry. If the session's
    /// access token (pass) is no longer valid, returns one without any rights, which lets the request get as
    /// far as [`Sessions::refresh`].
    pub fn at_port(&self, token: &str, gate: &Gate, now: SystemTime) -> Option<Pass> {
        let sessions = self.sessions.lock();
        let held = sessions.0.get(&self.hash(token))?;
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
        let Some((earlier, is_good)) = self.due(token, gate, age_max) else { return Ok(()) };
        let wait_max = if is_good { NEWER_PASS_WAIT_MAX } else { passes::TIMEOUT };
        let present = match timeout(wait_max, passes.after(&earlier)).await {
            Ok(Ok(present)) => present,
            _ if is_good => return Ok(()),
            _ => {
                return Err(ApiErrorCode::Unavailable
                    .with("the registry is not responding, so your permissions cannot be checked"));
            }
        };
        if self.update(token, present) { Ok(()) } else { self.save().await }
    }

    /// Gives a session its user's current access token (pass). Returns false if that ends the session.
    fn update(&self, token: &str, present: Option<Pass>) -> bool {
        let hash = self.hash(token);
        let mut sessions = self.sessions.lock();
        match (sessions.0.get_mut(&hash), present) {
            // Replies to concurrent requests may arrive out of order.
            (Some(held), Some(present)) if present.number < held.pass.number => {}
            (Some(held), Some(present)) if present.role == held.pass.role => {
                held.pass = present;
                held.is_confirmed = true;
            }
            _ => return sessions.0.remove(&hash).is_none(),
        }
        true
    }

    /// Returns the session's access token (pass) and whether it is valid, if it is time to request a newer one.
    fn due(&self, token: &str, gate: &Gate, age_max: Duration) -> Option<(Pass, bool)> {
        let mut sessions = self.sessions.lock();
        let held =
            sessions.0.get_mut(&self.hash(token)).filter(|held| held.is_renewable(SystemTime::now()))?;
        let is_good = held.is_confirmed && gate.is_good(&held.pass);
        if is_good && held.asked_at.is_some_and(|asked_at| asked_at.elapsed() < age_max) {
            return None;
        }
        held.asked_at = Some(Instant::now());
        Some((held.pass.clone(), is_good))
    }

    /// Renews the access tokens (passes) of idle sessions, and drops expired links and sessions.
    pub fn sweep(&self, gate: &Gate, now: SystemTime) {
        for tokens in [&self.links, &self.sessions] {
            tokens.lock().0.retain(|_, held| {
                let renewed = held.valid_pass(gate, now);
                renewed.map(|renewed| held.pass = renewed).is_some() || held.is_renewable(now)
            });
        }
    }

    fn add(&self, tokens: &Mutex<Tokens>, entry: TokenEntry) -> Result<String> {
        let mut random = [0; 32];
        getrandom::fill(&mut random).map_err(|error| ApiErrorCode::Unavailable.with(error))?;
        let token = HEXLOWER.encode(&random);
        tokens.lock().insert(self.hash(&token), entry);
        Ok(token)
    }

    fn hash(&self, token: &str) -> [u8; 32] {
        blake3::keyed_hash(&self.key, token.as_bytes()).into()
    }
}

impl Tokens {
    fn insert(&mut self, hash: [u8; 32], entry: TokenEntry) {
        let own = || self.0.iter().filter(|(_, other)| other.pass.name == entry.pass.name);
        let idlest = own().min_by_key(|(_, held)| held.facts.used).map(|(hash, _)| *hash);
        if let Some(idlest) = idlest.filter(|_| own().count() >= PER_USER_MAX) {
            self.0.remove(&idlest);
        }
        self.0.insert(hash, entry);
    }
}

fn listed(hash: &[u8; 32], held: &TokenEntry) -> ListedSession {
    ListedSession { id: id_of(hash), user: held.pass.name.clone(), facts: held.facts.clone() }
}

#[cfg(test)]
mod tests;
