//! Who still needs a version of a file (ADR 0057).
//!
//! [`Need`] lists what can need a version, [`Destroyer`] what can take something from it, and [`Destroyer::owes`] what each must do about
//! each. The caller gathers the facts about a dead entry in a [`Version`], and [`Version::spared_from`] decides.
//!
//! Shards check again what they can see themselves, because facts change between the question and the command.

pub mod history_limit;
pub mod older;
pub mod open_files;
pub mod redundancy;

use eggs_proto::names::REPLACED;
use eggs_proto::pb::{Attributes, DeadEntry, Entry, Pin, VersionState};
use eggs_proto::{InodeId, Time};

use crate::retention::{Rule, Verdict};

/// What can need a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// A living name leads to it.
    Name,
    /// The retention of the directory in which it was deleted or replaced.
    Retention,
    /// A name that it had before it was moved, under the retention of that name's directory. An admin of that directory overrides it.
    /// But no user has moved what `publish` has replaced, so there the path of the purge must have that directory, too.
    OldName,
    /// Another hard link, living or deleted, has it in its history.
    HardLink,
    /// Another file has pieces of it.
    Borrower,
    /// As [`Need::Snapshot`], and servers keep it from every login (BK-7). It keeps its redundancy, whatever policies say now.
    LockedSnapshot,
    /// A snapshot has it under any of its names, or is reached through it.
    Snapshot,
    /// A program writes, reads or follows it.
    InUse,
    /// Its entry has an object lock or a legal hold, which shards check themselves (SH-31). It keeps its redundancy, too.
    ObjectLock,
}

impl Need {
    /// If a version has several needs, the first is reported. An object lock is last, so a purge that breaks locks may take what it names.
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

    /// Its name in messages between programs, and in JSON.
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

    /// Completes "kept by".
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

/// What removes versions, or changes how they are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destroyer {
    Purge,
    Collection,
    /// The collector, where a quota limits history. See [`history_limit`].
    HistoryLimit,
    Restripe,
    Tiering,
}

/// What a destroyer must do about a need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// It leaves the version and its entry.
    Spare,
    /// It may go ahead, but the contents stay readable for what needs them.
    KeepContents,
    /// It may store the version differently, with no less redundancy than the need asks for.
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
                // Ending that early is what a purge and a limit are for.
                Need::Retention if self != Destroyer::Collection => Duty::Nothing,
                // No dead entry owns what has a name (SH-16), and a lender stays without one (LN-1).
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
                // People archive files by moving them, and history alone must not keep the disks full.
                Need::OldName if self == Destroyer::Tiering => Duty::KeepContents,
                // A bucket loses nothing, and no login can remove it while there is a lock.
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

/// Why a version is spared. A time says how long that lasts at least.
#[derive(Debug, Clone, PartialEq)]
pub enum Reason {
    Retention(Time),
    OldName(DeadEntry, Time),
    HardLink,
    Snapshot(Pin),
    InUse(Time),
    ObjectLock(VersionState),
}

impl Reason {
    pub fn need(&self) -> Need {
        match self {
            Reason::Retention(_) => Need::Retention,
            Reason::OldName(..) => Need::OldName,
            Reason::HardLink => Need::HardLink,
            Reason::Snapshot(pin) if pin.is_locked() => Need::LockedSnapshot,
            Reason::Snapshot(_) => Need::Snapshot,
            Reason::InUse(_) => Need::InUse,
            Reason::ObjectLock(_) => Need::ObjectLock,
        }
    }
}

/// A dead entry, and what keeps it in its directory.
#[derive(Debug, Clone, PartialEq)]
pub struct DeadName {
    pub directory: InodeId,
    pub entry: DeadEntry,
    pub owned: bool,
    /// Until when policies keep it, if they still do.
    pub kept_until: Option<Time>,
    /// A snapshot that has it, or is reached through it.
    pub pin: Option<Pin>,
    /// The user who purges may remove the history of its directory, too.
    pub is_covered: bool,
    /// The path of the purge does not have its directory. Only the [`Version::published_name`] and versions of keys need this.
    pub is_outside: bool,
    /// When it began, if `versioning` keeps it.
    pub version_since: Option<Time>,
    /// See [`is_replaced`].
    pub is_replaced: bool,
    /// It has the object lock.
    pub state: VersionState,
}

impl DeadName {
    /// `way` is the snapshot that is reached through the entry (GC-9). `newer` is as in [`Rule::judge`].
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

    /// An entry that no policy keeps.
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

/// Whether `publish` removes what it has replaced under this name.
pub fn is_replaced_name(name: &[u8]) -> bool {
    name.ends_with(REPLACED)
}

/// Whether this is one of the two names that `publish` gives to what it has replaced: the staging name, and the one after it.
pub fn is_replaced(entry: &Entry) -> bool {
    is_replaced_name(&entry.name) || entry.went_to.as_ref().is_some_and(|next| is_replaced_name(&next.name))
}

/// The entry that an inode had before it was moved or undeleted to this one. It may be gone.
pub fn older_name(entry: &Entry) -> Option<DeadEntry> {
    let older = entry.came_from.as_ref()?;
    let died_at = if older.died_at == 0 { entry.created_at } else { older.died_at };
    Some(DeadEntry { directory: older.directory, name: older.name.clone(), died_at, target: entry.target })
}

/// The facts about a dead entry that decide whether it may go.
#[derive(Debug, Clone, PartialEq)]
pub struct Version {
    pub name: DeadName,
    /// The names that its inode had before, newest first. Only the last name owns the inode, but the others lead back from there, so
    /// each is needed while an older one is.
    pub older: Vec<DeadName>,
    /// The file that the entry owns.
    pub file: Option<Attributes>,
    /// Of an old version of a file with hard links: how many of these, living or deleted, a purge does not cover. For the collector,
    /// their retention is in the rule of the anchor.
    pub other_links: u32,
}

impl Version {
    /// Why a destroyer must leave the entry. `None` if it may go.
    ///
    /// If a purge must leave a directory for [`Need::OldName`], it must leave all that is below it, too.
    pub fn spared_from(&self, destroyer: Destroyer, now: Time) -> Option<Reason> {
        // This is reported before a snapshot, which may keep only a part of a tree.
        if destroyer == Destroyer::Purge
            && let Some(reason) = self.kept_where_published()
        {
            return Some(reason);
        }
        let mut needs = Need::ALL.into_iter().filter(|&need| destroyer.owes(need) == Duty::Spare);
        needs.find_map(|need| match need {
            Need::Name | Need::Borrower => None,
            Need::Retention => self.name.kept_until.map(Reason::Retention),
            Need::OldName => self.old_name(destroyer, now),
            Need::HardLink => (self.other_links > 0).then_some(Reason::HardLink),
            Need::LockedSnapshot => self.pins().find(|pin| pin.is_locked()).cloned().map(Reason::Snapshot),
            Need::Snapshot => self.pins().next().cloned().map(Reason::Snapshot),
            Need::InUse => self.in_use_until(destroyer).filter(|&until| until > now).map(Reason::InUse),
            Need::ObjectLock => self.name.state.is_locked(now).then_some(Reason::ObjectLock(self.name.state)),
        })
    }

    /// Of what `publish` has replaced in another directory: the index in `older` of the name that it had there.
    pub fn published_name(&self) -> Option<usize> {
        let index = self.older.iter().position(|older| !older.is_replaced)?;
        (self.name.is_replaced && self.older[index].directory != self.name.directory).then_some(index)
    }

    /// A name by which it is a version of a key that the path of the purge does not have.
    pub fn key_outside(&self) -> Option<&DeadName> {
        [&self.name]
            .into_iter()
            .chain(&self.older)
            .find(|name| name.is_outside && name.version_since.is_some())
    }

    /// A snapshot for each of its names that one has.
    fn pins(&self) -> impl Iterator<Item = &Pin> {
        [&self.name].into_iter().chain(&self.older).filter_map(|name| name.pin.as_ref())
    }

    fn kept_where_published(&self) -> Option<Reason> {
        let published = &self.older[self.published_name()?];
        let until = published.kept_until.filter(|_| published.is_outside || !published.is_covered)?;
        Some(Reason::OldName(published.entry.clone(), until))
    }

    fn old_name(&self, destroyer: Destroyer, now: Time) -> Option<Reason> {
        let counts = |older: &&DeadName| {
            // The collector removes names in the order in which the inode had them, kept or not (GC-2).
            destroyer != Destroyer::Purge || self.is_kept_elsewhere(older)
        };
        let older = self.older.iter().filter(counts).max_by_key(|older| older.kept_until);
        let older = older.or_else(|| self.key_outside())?;
        Some(Reason::OldName(older.entry.clone(), older.kept_until.unwrap_or(now)))
    }

    fn is_kept_elsewhere(&self, older: &DeadName) -> bool {
        // A directory takes its history along when it is moved. An entry of an anchor was never a name.
        let is_of_file = !InodeId(older.entry.target).is_directory() && !older.directory.is_anchor();
        is_of_file
            && older.kept_until.is_some()
            && !older.is_covered
            && older.directory != self.name.directory
    }

    fn in_use_until(&self, destroyer: Destroyer) -> Option<Time> {
        let file = self.file.as_ref().filter(|_| self.name.owned)?;
        // A link has the attributes of the present version, which stays while it has another name.
        if InodeId(self.name.entry.target).is_link() && file.linked.is_some_and(|linked| linked.names > 0) {
            return None;
        }
        // Nothing releases a hold without a holder, and full disks cannot wait for its hour.
        let held_until = if destroyer == Destroyer::Purge { 0 } else { file.held_until };
        Some(Time(file.in_use_until.max(held_until)))
    }
}
