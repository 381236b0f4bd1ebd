//! Whether the cluster is closed, and whose passes are good.
//!
//! All parts of a process share it through the cluster [`Secret`](crate::Secret). It follows what the registry says, and needs no
//! registry and no clock to check a pass (WI-10).
//!
//! That the cluster is closed or upgraded is remembered with the secret, so that a process knows it while the registry is away.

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

/// What a process knows of who may use its cluster.
pub struct Gate {
    trust: Trust,
    /// Passes are signed with it.
    key: Key,
    /// Tickets are sealed with it.
    ticket_key: ticket::Key,
    known: RwLock<Known>,
    /// The file of the secret. `None`: this process got it from no file.
    file: Option<Arc<Path>>,
    /// Each connection has a clone over which another host asks in plain text.
    plain: Arc<()>,
}

#[derive(Default)]
struct Known {
    access: pb::Access,
    /// The epoch that the list of removed users is from. A pass may have shown a newer one.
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

    /// A request of a caller with grants has it among its extensions, too.
    pub fn ticket_key(&self) -> ticket::Key {
        self.ticket_key
    }

    pub(crate) fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Takes in what a replica of the registry says. It may be behind, so a closed cluster stays closed, and no epoch or removed user
    /// is forgotten.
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

    /// Takes in that the cluster is closed, where nothing else is known of it.
    pub fn learn_closed(&self) {
        self.learn(&pb::Access { closed: true, ..pb::Access::default() });
    }

    /// Takes in a level that the cluster has reached. From the first one on, a port that answers as 0.1.0 would gets no secret (WI-14).
    pub fn learn_level(&self, level: u32) {
        if self.trust.learn_level(level)
            && let Some(file) = &self.file
            && let Err(error) = remember_upgraded(file)
        {
            // This is no warning, because a store also knows it from its data directory, and a closed cluster does not need it.
            tracing::info!(%error, file = %file.display(), "cannot record beside the secret that no store of 0.1.0 is left");
        }
    }

    fn remember(&self) {
        let Some(file) = &self.file else { return };
        if let Err(error) = remember_closed(file) {
            tracing::warn!(
                %error,
                file = %file.display(),
                "cannot remember that the cluster is closed: the next start does not know it until the registry answers"
            );
        }
    }

    /// What is known here.
    pub fn access(&self) -> pb::Access {
        pb::Access { closed: self.is_closed(), ..self.known.read().access.clone() }
    }

    pub fn is_closed(&self) -> bool {
        self.trust.is_closed()
    }

    /// A connection keeps this while another host asks in plain text over it.
    pub(crate) fn speaks_plain(&self) -> Arc<()> {
        Arc::clone(&self.plain)
    }

    /// Over how many connections to this process other hosts ask in plain text. They are refused once the cluster is closed.
    pub fn plain_connections(&self) -> usize {
        Arc::strong_count(&self.plain) - 1
    }

    /// Reads a pass. `None`: it has ended, or no daemon of the cluster has signed it.
    pub fn open(&self, pass: &str) -> Option<Pass> {
        let pass = Pass::open(pass, &self.key)?;
        // The registry signs passes with its present epoch, and this process may know an older one. Passes of daemons have no epoch.
        if pass.role != Role::Daemon && pass.epoch > self.known.read().access.epoch {
            let mut known = self.known.write();
            known.access.epoch = known.access.epoch.max(pass.epoch);
        }
        self.is_good(&pass).then_some(pass)
    }

    /// Whether a pass that was good before has not ended since.
    pub fn is_good(&self, pass: &Pass) -> bool {
        pass.is_good(&self.known.read().access)
    }

    /// A good pass with the epoch of the list of removed users, which does not have its user. The registry lists a user who is removed
    /// later for as long as the new pass lasts, so a pass that is renewed in every epoch still ends with its user.
    pub fn renewed(&self, pass: &Pass) -> Option<Pass> {
        let known = self.known.read();
        pass.is_good(&known.access).then(|| Pass { epoch: pass.epoch.max(known.listed), ..pass.clone() })
    }
}

/// Without the key (DA-5).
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
    fn a_replica_that_is_behind_takes_nothing_back() {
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
        // The last passes of the first user have ended.
        gate.learn(&access(true, 6, &[2]));
        assert_eq!(gate.access(), access(true, 6, &[2]));
    }

    #[test]
    fn passes_end_and_bring_newer_epochs() {
        let gate = Gate::new(&SECRET, None, None);
        gate.learn(&access(true, 5, &[1]));
        assert!(gate.open(&pass(1, 5)).is_none() && gate.open("ann").is_none());
        let old = gate.open(&pass(2, 2)).unwrap();
        assert!(gate.open(&pass(2, 1)).is_none());
        // The registry has counted on, and a user knows it first. The list of removed users stays.
        assert!(gate.open(&pass(3, 6)).is_some());
        assert_eq!(gate.access(), access(true, 6, &[1]));
        assert!(!gate.is_good(&old));
        gate.learn(&access(true, 6, &[3]));
        assert_eq!(gate.access(), access(true, 6, &[3]));
        // A daemon's pass does not end, and says nothing of epochs.
        assert!(gate.open(&Pass::of_daemon().sign(&pass::key(&SECRET))).is_some());
        assert_eq!(gate.access().epoch, 6);
    }
}
