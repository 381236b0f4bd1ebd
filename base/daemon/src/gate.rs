//! Tracks whether the cluster is closed (requires authentication), and which passes (access tokens) are
//! valid.
//!
//! All parts of a process share this state through the cluster [`Secret`](crate::Secret). The state follows
//! the registry's reports, and checking a pass needs neither the registry nor a clock (WI-10).
//!
//! The facts that the cluster is closed or upgraded are stored with the secret, so that a process knows them
//! while the registry is unreachable.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use eggs_proto::access::Role;
use eggs_proto::mac::Key;
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb;
use eggs_proto::ticket;
use eggs_wire::Trust;
use parking_lot::RwLock;

use crate::secret::{remember_closed, remember_upgraded};

/// A process's view of who may access its cluster.
pub struct Gate {
    trust: Trust,
    /// The key that signs access tokens (passes).
    key: Key,
    /// The key that signs tickets, which give a user access to objects that do not record their access area,
    /// such as blocks.
    ticket_key: ticket::Key,
    known: RwLock<CachedAccess>,
    /// Path of the secret file, or `None` if this process did not read the secret from a file.
    file: Option<Arc<Path>>,
    /// Counts plain-text connections. Each connection on which another host sends plain-text requests holds a
    /// clone.
    plain: Arc<()>,
}

#[derive(Default)]
struct CachedAccess {
    access: pb::Access,
    /// The access epoch for which the list of removed users is current. `access.epoch` may be newer, because
    /// it is also learned from access tokens (passes).
    listed: u64,
}

impl Gate {
    pub(crate) fn new(secret: &[u8; 32], file: Option<Arc<Path>>, owner: Option<u32>) -> Gate {
        let trust = Trust::of_secret(secret).owned_by(owner);
        let key = pass::key(secret);
        Gate {
            trust,
            key,
            ticket_key: ticket::Key::new(secret),
            known: RwLock::default(),
            file,
            plain: Arc::default(),
        }
    }

    /// Returns the key that signs tickets, which give a user access to objects that do not record their
    /// access area. Requests from callers with grants also carry this key in their extensions.
    pub fn ticket_key(&self) -> ticket::Key {
        self.ticket_key
    }

    pub(crate) fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Merges the access state reported by a registry replica. The replica may be behind, so the merge never
    /// turns authentication off again, lowers the epoch, or forgets a removed user.
    pub fn learn(&self, access: &pb::Access) {
        let mut known = self.known.write();
        if access.epoch > known.listed {
            known.listed = access.epoch;
            known.access.removed.clone_from(&access.removed);
        } else if access.epoch == known.listed {
            let removed = &mut known.access.removed;
            let new: Vec<u64> =
                access.removed.iter().filter(|number| !removed.contains(number)).copied().collect();
            removed.extend(new);
        }
        known.access.epoch = known.access.epoch.max(access.epoch);
        let is_news = access.closed && !known.access.closed;
        known.access.closed |= access.closed;
        drop(known);
        if is_news {
            self.trust.close();
            self.remember();
        }
    }

    /// Records that the cluster requires authentication (is closed), for callers that have no other access
    /// state.
    pub fn learn_closed(&self) {
        self.learn(&pb::Access { closed: true, ..pb::Access::default() });
    }

    /// Records a feature level that the cluster has reached. Once the cluster has switched levels for the
    /// first time, all metadata daemons use TLS, so the secret is no longer sent to a port that lacks TLS, as
    /// in version 0.1.0 (WI-14).
    pub fn learn_level(&self, level: u32) {
        if self.trust.learn_level(level)
            && let Some(file) = &self.file
            && let Err(error) = remember_upgraded(file)
        {
            // The failure is not logged as a warning, because a metadata daemon also learns the feature level
            // from its data directory, and a cluster that requires authentication does not need this record.
            tracing::info!(%error, file = %file.display(), "cannot record next to the secret file that all stores have been upgraded from 0.1.0");
        }
    }

    fn remember(&self) {
        let Some(file) = &self.file else { return };
        if let Err(error) = remember_closed(file) {
            tracing::warn!(
                %error,
                file = %file.display(),
                "cannot record that the cluster is closed: after a restart, this host will not know that until the registry responds"
            );
        }
    }

    /// Returns the access state that this process has cached.
    pub fn access(&self) -> pb::Access {
        pb::Access { closed: self.is_closed(), ..self.known.read().access.clone() }
    }

    pub fn is_closed(&self) -> bool {
        self.trust.is_closed()
    }

    /// Returns a guard that a connection holds while another host sends plain-text requests on it.
    pub(crate) fn speaks_plain(&self) -> Arc<()> {
        Arc::clone(&self.plain)
    }

    /// Returns the number of connections on which other hosts send plain-text requests to this process. Such
    /// requests are rejected once the cluster requires authentication.
    pub fn plain_connections(&self) -> usize {
        Arc::strong_count(&self.plain) - 1
    }

    /// Verifies and decodes an access token (pass). Returns `None` if the token has expired or was not signed
    /// by a daemon of this cluster.
    pub fn open(&self, pass: &str) -> Option<Pass> {
        let pass = Pass::open(pass, &self.key)?;
        // The registry signs access tokens (passes) with its current epoch, which may be newer than the epoch
        // that this process knows. The tokens of daemons have no epoch.
        if pass.role != Role::Daemon && pass.epoch > self.known.read().access.epoch {
            let mut known = self.known.write();
            known.access.epoch = known.access.epoch.max(pass.epoch);
        }
        self.is_good(&pass).then_some(pass)
    }

    /// Returns whether a previously verified access token (pass) is still valid.
    pub fn is_good(&self, pass: &Pass) -> bool {
        pass.is_good(&self.known.read().access)
    }

    /// Renews a valid access token (pass) to the epoch for which this process has the list of removed users.
    /// That list does not contain the token's user. If the user is removed later, the registry lists the user
    /// for as long as the new token lasts. A token that is renewed in every epoch therefore still becomes
    /// invalid when its user is removed.
    pub fn renewed(&self, pass: &Pass) -> Option<Pass> {
        let known = self.known.read();
        pass.is_good(&known.access).then(|| Pass { epoch: pass.epoch.max(known.listed), ..pass.clone() })
    }
}

/// Formats the access state without the signing keys (DA-5).
impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").field("access", &self.access()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: [u8; 32] = [5; 32];

    fn access(closed: bool, epoch: u64, removed: &[u64]) -> pb::Access {
        pb::Access { closed, epoch, removed: removed.to_vec() }
    }

    fn pass(number: u64, epoch: u64) -> String {
        let pass = Pass { name: "ann".to_owned(), role: Role::Writer, number, epoch, ..Pass::default() };
        pass.sign(&pass::key(&SECRET))
    }

    #[test]
    fn stale_replica_does_not_roll_back_access_state() {
        let gate = Gate::new(&SECRET, None, None);
        assert_eq!(gate.access(), access(false, 0, &[]));
        gate.learn(&access(true, 5, &[1]));
        assert!(gate.trust().is_closed());
        for behind in [access(false, 0, &[]), access(true, 4, &[7]), access(true, 5, &[])] {
            gate.learn(&behind);
            assert_eq!(gate.access(), access(true, 5, &[1]), "{behind:?}");
        }
        gate.learn(&access(true, 5, &[1, 2]));
        assert_eq!(gate.access(), access(true, 5, &[1, 2]));
        // The last passes of user 1 have expired, so the registry no longer lists that user.
        gate.learn(&access(true, 6, &[2]));
        assert_eq!(gate.access(), access(true, 6, &[2]));
    }

    #[test]
    fn access_tokens_expire_and_newer_ones_advance_the_epoch() {
        let gate = Gate::new(&SECRET, None, None);
        gate.learn(&access(true, 5, &[1]));
        assert!(gate.open(&pass(1, 5)).is_none() && gate.open("ann").is_none());
        let old = gate.open(&pass(2, 2)).unwrap();
        assert!(gate.open(&pass(2, 1)).is_none());
        // The registry has advanced the epoch, and the gate first learns of it from a user's pass. The list
        // of removed users is unchanged.
        assert!(gate.open(&pass(3, 6)).is_some());
        assert_eq!(gate.access(), access(true, 6, &[1]));
        assert!(!gate.is_good(&old));
        gate.learn(&access(true, 6, &[3]));
        assert_eq!(gate.access(), access(true, 6, &[3]));
        // A daemon's pass never expires, and does not affect the epoch.
        assert!(gate.open(&Pass::of_daemon().sign(&pass::key(&SECRET))).is_some());
        assert_eq!(gate.access().epoch, 6);
    }
}
