//! Checks that the versions of a key are kept and that the newest one is visible (S3-10, S3-11, S3-13).
//!
//! Clients record in a [`Ledger`] the requests that they are about to send and the ones that were
//! acknowledged. A request without a reply may take effect at any time, so it only weakens what the ledger
//! requires. This check only reads, and uses none of the rules of the collector or of drops.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use eggs_client_core::versions::{KeyVersion, VersionId, Versioned};
use eggs_proto::{InodeId, Time};

use crate::client::calls::Calls;
use crate::client::keys::VisibleKeyVersion;
use crate::history::Edge;
use crate::violation::{Check, Violation};
use crate::world::World;

/// The policies of a bucket, besides `versioning` and `object-lock`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BucketRetention {
    /// `noncurrent` is longer than a run.
    Lasting,
    /// `noncurrent` is longer than a run, and living files expire.
    Expiring,
    /// `noncurrent` is so short that only locked versions are certain to stay.
    Brief,
}

/// A key that is the only one in its directory and its bucket.
pub(crate) struct Key {
    pub regime: BucketRetention,
    pub versioned: Versioned,
    /// The name of the key's directory in the bucket.
    pub prefix: Edge,
    pub edge: Edge,
    pub ledger: RefCell<Ledger>,
}

/// Counts the requests of one kind.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Requests {
    pub sent: usize,
    pub answered: usize,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Ledger {
    /// Acknowledged files and markers, and when they became versions.
    pub made: BTreeMap<InodeId, Time>,
    pub markers: BTreeSet<InodeId>,
    /// The versions for which a drop or a purge was sent.
    pub attacked: BTreeSet<InodeId>,
    /// Acknowledged drops, and their instants.
    pub dropped: BTreeMap<InodeId, Time>,
    /// Acknowledged locks that last longer than a run.
    pub locked: BTreeSet<InodeId>,
    /// Delete requests. Each unanswered one may add a marker that is not recorded yet.
    pub deletes: Requests,
    /// Drops, and undeletes of the directory. Both restore entries, which a concurrent listing may miss.
    pub revivals: Requests,
}

impl Ledger {
    /// Returns the newest version that the key definitely had at an instant, and when it became a version.
    fn floor(&self, at: Time) -> Option<(Time, InodeId)> {
        let stays = |version: &InodeId| !self.attacked.contains(version) || self.locked.contains(version);
        let made = self.made.iter().filter(|(version, since)| **since <= at && stays(version));
        made.map(|(&version, &since)| (since, version)).max()
    }

    fn was_dropped(&self, version: InodeId, at: Time) -> bool {
        self.dropped.get(&version).is_some_and(|&dropped_at| dropped_at <= at)
    }

    /// Whether a marker from `since` or later may have been a version at an instant.
    fn may_have_marker(&self, since: Time, at: Time) -> bool {
        let mut markers = self.markers.iter().filter(|marker| (since..=at).contains(&self.made[*marker]));
        self.deletes.sent > self.deletes.answered || markers.any(|&marker| !self.was_dropped(marker, at))
    }
}

impl Key {
    /// Lists the versions and compares them with the ledger. Returns `None` if the listing failed.
    pub async fn check_listing(&self, calls: &Calls) -> Option<Vec<Violation>> {
        let before = self.ledger.borrow().clone();
        let listed = calls.versions(self).await?;
        let after = self.ledger.borrow();
        if after.revivals.sent > before.revivals.answered {
            return Some(Vec::new());
        }
        let find = |inode| listed.iter().find(|version| version.id == VersionId::Inode(inode));
        let mut wrong = Vec::new();
        for version in before.locked.iter().filter(|&&version| find(version).is_none()) {
            wrong.push(self.violated(Check::ObjectLocks, &format!("the locked version {version} is gone")));
        }
        for version in before.dropped.keys().filter(|&&version| find(version).is_some()) {
            wrong.push(self.violated(Check::Versions, &format!("the dropped version {version} is listed")));
        }
        if self.regime == BucketRetention::Brief {
            return Some(wrong);
        }
        for (&version, &since) in before.made.iter().filter(|(version, _)| !after.attacked.contains(version))
        {
            let found = find(version).map(KeyVersion::since);
            if found != Some(since) {
                let what = format!("{version} is a version since {since:?}, and the listing says {found:?}");
                wrong.push(self.violated(Check::Versions, &what));
            }
        }
        if !listed.is_sorted_by(|newer, older| newer.since() >= older.since()) {
            wrong.push(self.violated(Check::Newest, &format!("the versions are out of order: {listed:?}")));
        }
        Some(wrong)
    }

    /// Compares what the key showed at the instant of a write with the ledger. `Time::MAX` is now, in a
    /// cluster that has settled.
    pub async fn check_instant(&self, calls: &Calls, at: Time) -> Option<Violation> {
        if self.regime == BucketRetention::Brief {
            return None;
        }
        let shown = calls.shown(self, if at == Time::MAX { Time::ZERO } else { at }).await?;
        let ledger = self.ledger.borrow();
        let (since, floor) = ledger.floor(at)?;
        let is_right = match shown {
            // Expiry leaves no marker.
            VisibleKeyVersion::Nothing => {
                self.regime == BucketRetention::Expiring || ledger.may_have_marker(since, at)
            }
            VisibleKeyVersion::File(file) => {
                !ledger.was_dropped(file, at) && ledger.made.get(&file).is_none_or(|&made| made >= since)
            }
        };
        let what = format!("it showed {shown:?} at {at:?}, and had the version {floor}: {ledger:?}");
        (!is_right).then(|| self.violated(Check::Newest, &what))
    }

    pub fn violated(&self, check: Check, what: &str) -> Violation {
        check.violated(format!("key {:?} ({:?}): {what}", self.edge, self.regime))
    }
}

/// Reads all keys from a cluster that has settled.
pub(crate) fn check(world: &mut World) -> Result<Vec<Violation>, Violation> {
    let keys = world.common.keys.take();
    world.run_task(async move |port| {
        let calls = Calls::join(port).await;
        let mut wrong = Vec::new();
        for key in keys {
            // No request is in flight any more.
            key.ledger.borrow_mut().revivals = Requests::default();
            let unreadable = || vec![key.violated(Check::Progress, "its versions cannot be listed")];
            wrong.extend(key.check_listing(&calls).await.unwrap_or_else(unreadable));
            wrong.extend(key.check_instant(&calls, Time::MAX).await);
        }
        wrong
    })
}
