//! Decides whether a version of a file is still needed (ADR 0057).
//!
//! [`Need`] lists the reasons why a version can be needed, [`Destroyer`] lists the operations that can remove
//! or alter a version, and [`Destroyer::owes`] defines how each operation must treat each need. The caller
//! gathers the facts about a deleted (dead) directory entry in a [`Version`], and [`Version::spared_from`]
//! decides whether the entry must be kept.
//!
//! Shards recheck the facts that they can see themselves, because facts can change between the query and the
//! command.

pub mod history_limit;
pub mod older;
pub mod open_files;
pub mod redundancy;

use eggs_proto::names::REPLACED;
use eggs_proto::pb::{Attributes, DeadEntry, Entry, Pin, VersionState};
use eggs_proto::{Date, InodeId, Time};

use crate::retention::{Rule, Verdict};

/// A reason why a version of a file must be kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// A current name points to the version.
    Name,
    /// The retention period of the directory in which the version was deleted or replaced has not ended yet.
    Retention,
    /// The version was moved, and the directory that it was moved from still retains the old entry. An admin
    /// of that directory can override this. If the version was moved because `publish` replaced it, rather
    /// than by a user, the override also requires that the purged path contains that directory.
    OldName,
    /// Another hard link, current or deleted, has the version in its history.
    HardLink,
    /// Another file shares ranges (pieces) of the version's contents.
    Borrower,
    /// Like [`Need::Snapshot`], but servers also protect the version from every login (BK-7). The version
    /// keeps its redundancy, regardless of the current policies.
    LockedSnapshot,
    /// A snapshot contains the version under any of its names, or the path to a snapshot leads through it.
    Snapshot,
    /// A program is writing or reading the version, or following it as it grows.
    InUse,
    /// The version's entry has an object lock or a legal hold, which shards enforce themselves (SH-31). The
    /// version also keeps its redundancy.
    ObjectLock,
}

impl Need {
    /// All reasons for keeping a version, in order of priority: if several apply, the first is reported. The
    /// object lock comes last, so it is reported only if nothing else keeps the version, and a purge that
    /// breaks locks may then remove that version.
    pub const ALL: [Need; 9] = [
        Need::Name,
        Need::Retention,
        Need::HardLink,
        Need::LockedSnapshot,
        Need::Snapshot,
        Need::InUse,
        Need::OldName,
        Need::Borrower,
        Need::ObjectLock,
    ];

    /// Returns the identifier of this reason for keeping a version, as used in messages between programs and
    /// in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Need::Name => "name",
            Need::Retention => "retention",
            Need::OldName => "old_name",
            Need::HardLink => "hard_link",
            Need::Borrower => "borrower",
            Need::LockedSnapshot => "locked_snapshot",
            Need::Snapshot => "snapshot",
            Need::InUse => "in_use",
            Need::ObjectLock => "object_lock",
        }
    }

    /// Returns a description that completes the phrase "kept by".
    pub fn keeper(self) -> &'static str {
        match self {
            Need::Name => "a current name",
            Need::Retention => "retention",
            Need::OldName => "the retention of a former name",
            Need::HardLink => "another hard link",
            Need::Borrower => "a file with shared contents",
            Need::LockedSnapshot => "a locked snapshot",
            Need::Snapshot => "a snapshot",
            Need::InUse => "a running program",
            Need::ObjectLock => "an object lock",
        }
    }
}

/// An operation that removes versions or changes how they are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destroyer {
    Purge,
    Collection,
    /// Garbage collection where a quota limits history. See [`history_limit`].
    HistoryLimit,
    Restripe,
    Tiering,
}

/// How an operation that removes or re-encodes versions (a `Destroyer`) must treat a version that is needed
/// for a given reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// Leave the version and its entry untouched.
    Spare,
    /// The operation may proceed, but must keep the version's contents readable for whatever still needs
    /// them.
    KeepContents,
    /// The version may be stored differently, but must keep at least the redundancy that is required for the
    /// reason why it is needed.
    KeepRedundancy,
    Nothing,
}

impl Destroyer {
    pub const ALL: [Destroyer; 5] = [
        Destroyer::Purge,
        Destroyer::Collection,
        Destroyer::HistoryLimit,
        Destroyer::Restripe,
        Destroyer::Tiering,
    ];

    pub fn owes(self, need: Need) -> Duty {
        match self {
            Destroyer::Purge | Destroyer::Collection | Destroyer::HistoryLimit => match need {
                // Ending retention early is the purpose of a purge and of a history limit.
                Need::Retention if self != Destroyer::Collection => Duty::Nothing,
                // Removing the entry is safe in both cases. A deleted entry never owns an inode that still
                // has a current name (SH-16), and a file whose data other files share is kept as a nameless
                // file (LN-1).
                Need::Name | Need::Borrower => Duty::KeepContents,
                Need::Retention
                | Need::OldName
                | Need::HardLink
                | Need::LockedSnapshot
                | Need::Snapshot
                | Need::InUse
                | Need::ObjectLock => Duty::Spare,
            },
            Destroyer::Restripe | Destroyer::Tiering => match need {
                Need::InUse => Duty::KeepContents,
                // A former name does not keep a version on disks. Users archive files by moving them, and the
                // history of such moves alone must not keep the disks full.
                Need::OldName if self == Destroyer::Tiering => Duty::KeepContents,
                // A locked version may be tiered to a cloud bucket, because a bucket does not lose data, and
                // no login can remove the bucket while a lock exists.
                Need::LockedSnapshot | Need::ObjectLock if self == Destroyer::Tiering => Duty::KeepContents,
                Need::Name
                | Need::LockedSnapshot
                | Need::Retention
                | Need::OldName
                | Need::HardLink
                | Need::Borrower
                | Need::Snapshot
                | Need::ObjectLock => Duty::KeepRedundancy,
            },
        }
    }
}

/// The reason why a version must not be removed. A time in a variant is the earliest time at which that
/// reason can expire.
#[derive(Debug, Clone, PartialEq)]
pub enum SpareReason {
    Retention(Time),
    OldName(DeadEntry, Time),
    HardLink,
    Snapshot(Pin),
    InUse(Time),
    ObjectLock(VersionState),
}

impl SpareReason {
    pub fn need(&self) -> Need {
        match self {
            SpareReason::Retention(_) => Need::Retention,
            SpareReason::OldName(..) => Need::OldName,
            SpareReason::HardLink => Need::HardLink,
            SpareReason::Snapshot(pin) if pin.is_locked() => Need::LockedSnapshot,
            SpareReason::Snapshot(_) => Need::Snapshot,
            SpareReason::InUse(_) => Need::InUse,
            SpareReason::ObjectLock(_) => Need::ObjectLock,
        }
    }
}

/// A deleted directory entry, with the reasons why it is still retained in its directory.
#[derive(Debug, Clone, PartialEq)]
pub struct DeadName {
    pub directory: InodeId,
    pub entry: DeadEntry,
    pub owned: bool,
    /// The time until which retention policies keep the deleted entry, or `None` if they no longer do.
    pub kept_until: Option<Time>,
    /// A snapshot that contains the entry, or whose root directory is reached through the entry.
    pub pin: Option<Pin>,
    /// Whether the user who purges is also allowed to remove the history of the entry's directory.
    pub is_covered: bool,
    /// Whether the entry's directory is outside the purged path. Only needed for the entry that
    /// [`Version::published_name`] returns, and for entries that are versions of an S3 key.
    pub is_outside: bool,
    /// The entry's creation time, if the policy `versioning` keeps the entry.
    pub version_since: Option<Time>,
    /// See [`is_replaced`].
    pub is_replaced: bool,
    /// The entry's version state, which includes its object lock.
    pub state: VersionState,
}

impl DeadName {
    /// Evaluates the retention `rule` for a deleted entry. `way` is a snapshot whose root directory is
    /// reached through the entry (GC-9). `newer` has the same meaning as in [`Rule::judge`].
    pub fn new(
        directory: InodeId,
        entry: &Entry,
        rule: &Rule,
        way: Option<&Pin>,
        newer: u32,
        now: Time,
    ) -> DeadName {
        let created_at = Time(entry.created_at);
        let died_at = Time(entry.died_at);
        let kept_until = match rule.judge(entry, newer, now) {
            Verdict::Stays(until) => Some(until),
            Verdict::Goes | Verdict::Pinned(_) => None,
        };
        let is_of_key = !InodeId(entry.target).is_directory() && !directory.is_anchor();
        let version_since = (is_of_key && rule.noncurrent.keeps_until(entry) > now).then_some(created_at);
        DeadName {
            kept_until,
            version_since,
            ..DeadName::expired(directory, entry, rule.pin(created_at, died_at).or(way))
        }
    }

    /// Describes a deleted entry that no retention policy keeps.
    pub fn expired(directory: InodeId, entry: &Entry, pin: Option<&Pin>) -> DeadName {
        let Entry { died_at, target, owned, .. } = *entry;
        DeadName {
            directory,
            entry: DeadEntry { directory: directory.0, name: entry.name.clone(), died_at, target },
            owned,
            kept_until: None,
            pin: pin.cloned(),
            is_covered: false,
            is_outside: false,
            version_since: None,
            is_replaced: is_replaced(entry),
            state: entry.state(),
        }
    }

    pub fn is_kept(&self) -> bool {
        self.kept_until.is_some() || self.pin.is_some()
    }
}

/// Returns whether `name` is the special name that `publish` gives to the inode that it has replaced, before
/// removing that inode.
pub fn is_replaced_name(name: &[u8]) -> bool {
    name.ends_with(REPLACED)
}

/// Returns whether `entry` is one of the two temporary names that the inode replaced by a `publish` passes
/// through: the staging name, or the name under which the inode is then removed.
pub fn is_replaced(entry: &Entry) -> bool {
    is_replaced_name(&entry.name) || entry.went_to.as_ref().is_some_and(|next| is_replaced_name(&next.name))
}

/// Returns the entry that an inode had before it was moved or undeleted to `entry`. The older entry may no
/// longer exist.
pub fn older_name(entry: &Entry) -> Option<DeadEntry> {
    let older = entry.came_from.as_ref()?;
    let died_at = if older.died_at == 0 { entry.created_at } else { older.died_at };
    Some(DeadEntry { directory: older.directory, name: older.name.clone(), died_at, target: entry.target })
}

/// The facts that decide whether a deleted directory entry may be removed permanently.
#[derive(Debug, Clone, PartialEq)]
pub struct Version {
    pub name: DeadName,
    /// The inode's former directory entries, newest first. Only the last entry owns the inode, but the former
    /// entries are found by following a chain back from it. Each entry must therefore be kept as long as an
    /// older one is needed.
    pub older: Vec<DeadName>,
    /// The attributes of the file whose inode the deleted entry owns.
    pub file: Option<Attributes>,
    /// For an old version of a file with hard links, the number of links (current or deleted) that a purge
    /// does not cover. Garbage collection does not need this count, because the links' retention is part of
    /// the rule for the file's hidden directory (anchor).
    pub other_links: u32,
}

impl Version {
    /// Returns why the operation `destroyer` must keep the deleted entry, or `None` if the entry may be
    /// removed.
    ///
    /// If a purge must keep a directory because of [`Need::OldName`], it must also keep everything below that
    /// directory.
    pub fn spared_from(&self, destroyer: Destroyer, now: Time, lock_date: Date) -> Option<SpareReason> {
        // Check first whether the directory in which `publish` replaced this inode still retains it. That
        // reason is reported in preference to a snapshot, which may keep only part of a tree.
        if destroyer == Destroyer::Purge
            && let Some(reason) = self.kept_where_published()
        {
            return Some(reason);
        }
        let mut needs = Need::ALL.into_iter().filter(|&need| destroyer.owes(need) == Duty::Spare);
        needs.find_map(|need| match need {
            Need::Name | Need::Borrower => None,
            Need::Retention => self.name.kept_until.map(SpareReason::Retention),
            Need::OldName => self.old_name(destroyer, now),
            Need::HardLink => (self.other_links > 0).then_some(SpareReason::HardLink),
            Need::LockedSnapshot => {
                self.pins().find(|pin| pin.is_locked()).cloned().map(SpareReason::Snapshot)
            }
            Need::Snapshot => self.pins().next().cloned().map(SpareReason::Snapshot),
            Need::InUse => self.in_use_until(destroyer).filter(|&until| until > now).map(SpareReason::InUse),
            Need::ObjectLock => {
                self.name.state.is_locked(lock_date).then_some(SpareReason::ObjectLock(self.name.state))
            }
        })
    }

    /// If a `publish` in another directory replaced this inode, returns the index in `older` of the entry
    /// that the inode had in that directory.
    pub fn published_name(&self) -> Option<usize> {
        let index = self.older.iter().position(|older| !older.is_replaced)?;
        (self.name.is_replaced && self.older[index].directory != self.name.directory).then_some(index)
    }

    /// Returns a current or former entry of this inode that is outside the purged path and is retained as a
    /// version of an S3 key.
    pub fn key_outside(&self) -> Option<&DeadName> {
        [&self.name]
            .into_iter()
            .chain(&self.older)
            .find(|name| name.is_outside && name.version_since.is_some())
    }

    /// Returns a snapshot for each of the inode's names that a snapshot keeps.
    fn pins(&self) -> impl Iterator<Item = &Pin> {
        [&self.name].into_iter().chain(&self.older).filter_map(|name| name.pin.as_ref())
    }

    fn kept_where_published(&self) -> Option<SpareReason> {
        let published = &self.older[self.published_name()?];
        let until = published.kept_until.filter(|_| published.is_outside || !published.is_covered)?;
        Some(SpareReason::OldName(published.entry.clone(), until))
    }

    fn old_name(&self, destroyer: Destroyer, now: Time) -> Option<SpareReason> {
        let counts = |older: &&DeadName| {
            // For garbage collection, every remaining former entry counts, whether or not it is still
            // retained, because entries are collected in the order in which the inode had them (GC-2).
            destroyer != Destroyer::Purge || self.is_kept_elsewhere(older)
        };
        let older = self.older.iter().filter(counts).max_by_key(|older| older.kept_until);
        let older = older.or_else(|| self.key_outside())?;
        Some(SpareReason::OldName(older.entry.clone(), older.kept_until.unwrap_or(now)))
    }

    fn is_kept_elsewhere(&self, older: &DeadName) -> bool {
        // Only a file's former entries count. A moved directory takes its history with it, and an entry in
        // the hidden directory of a hard-linked file (anchor) was never a user-visible name.
        let is_of_file = !InodeId(older.entry.target).is_directory() && !older.directory.is_anchor();
        is_of_file
            && older.kept_until.is_some()
            && !older.is_covered
            && older.directory != self.name.directory
    }

    fn in_use_until(&self, destroyer: Destroyer) -> Option<Time> {
        let file = self.file.as_ref().filter(|_| self.name.owned)?;
        // A deleted hard link reports the attributes of the file's current version. If that version still has
        // another name, it is kept anyway, so its use does not protect this link.
        if InodeId(self.name.entry.target).is_link() && file.linked.is_some_and(|linked| linked.names > 0) {
            return None;
        }
        // A purge ignores readers' keep-alives (`held_until`). A keep-alive does not record its owner and is
        // never released early, and full disks cannot wait an hour for it to expire.
        let held_until = if destroyer == Destroyer::Purge { 0 } else { file.held_until };
        Some(Time(file.in_use_until.max(held_until)))
    }
}
