//! Suspends destructive work while there is a reason to distrust the cluster's state (a doubt), such as a
//! suspected clock jump or a restore (RG-43, ADR 0085). This module is the only place that defines which work
//! waits, and why.

use std::fmt;

use eggs_proto::text::{period, utc_minute};
use eggs_proto::{Time, pb};

/// The command with which an admin confirms that the clocks are correct.
pub const TRUST_CLOCK: &str = "eggsctl gc run --trust-clock";

/// A reason to suspect that destructive work would remove data that users still need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// The clocks of most hosts have jumped by the given number of seconds.
    ClockJump(i64),
    /// The cluster's timestamps are ahead of the hosts' clocks by the given number of seconds.
    Lead(u64),
    /// A backup destination contains a backup with changes that the cluster lacks.
    NewerBackup(pb::NewerBackup),
    Copy,
    /// The cluster was restored from the backup that was taken at the given time, and no admin has reviewed
    /// the restore.
    Restored(Time),
    /// The cluster has just started after being off for the given number of seconds. Suspended work resumes
    /// automatically.
    Gap(u64),
    /// The registry does not know yet whether there is any reason to suspend destructive work.
    Unknown,
    /// An admin has run `eggsctl gc pause`.
    Paused,
}

/// Work that cannot be undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestructiveWork {
    /// Collecting history and expired files.
    Collection,
    /// Deleting old backups.
    Thinning,
    /// Erasing blocks that no file needs.
    Erasure,
    /// Exporting, which deletes and overwrites objects.
    Export,
    Purge,
    /// Declaring an offline disk permanently lost (writing it off).
    WriteOff,
}

impl Doubt {
    pub fn stops(self, work: DestructiveWork) -> bool {
        use DestructiveWork::{Collection, Purge, Thinning, WriteOff};
        match self {
            Doubt::NewerBackup(_) | Doubt::Restored(_) => true,
            // A suspected clock problem or cluster copy must not delay repair, so offline disks are still
            // written off.
            Doubt::ClockJump(_) | Doubt::Lead(_) | Doubt::Copy => work != WriteOff,
            // The registry leaves this state within one heartbeat, so the state does not cause requests to be
            // rejected.
            Doubt::Unknown => !matches!(work, Purge | WriteOff),
            Doubt::Gap(_) | Doubt::Paused => matches!(work, Collection | Thinning),
        }
    }

    pub fn is_about_clocks(self) -> bool {
        matches!(self, Doubt::ClockJump(_) | Doubt::Lead(_) | Doubt::Gap(_))
    }

    /// Returns the command with which an admin dismisses this reason for suspending destructive work.
    pub fn command(self) -> &'static str {
        match self {
            Doubt::NewerBackup(_) => "eggsctl gc run --discard-newer",
            _ if self.is_about_clocks() => TRUST_CLOCK,
            _ => "eggsctl gc run",
        }
    }
}

/// Describes, in human-readable form, why destructive work is suspended.
impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Doubt::ClockJump(seconds) => write!(f, "the clocks have jumped {}", clock_jump_text(seconds)),
            Doubt::Lead(seconds) => {
                write!(f, "the cluster's time is {} ahead of the clocks, and is stalled", period(seconds))
            }
            Doubt::NewerBackup(newer) => {
                write!(
                    f,
                    "a backup from {} contains changes that are missing from this cluster",
                    utc_minute(Time(newer.cut))
                )
            }
            Doubt::Copy => f.write_str("this cluster is running from a copy of its data directories"),
            Doubt::Restored(cut) => {
                write!(f, "the cluster was restored from its backup taken at {}", utc_minute(cut))
            }
            Doubt::Gap(seconds) => {
                write!(f, "according to its clocks, the cluster was down for {}", period(seconds))
            }
            Doubt::Unknown => f.write_str("the registry has a new leader"),
            Doubt::Paused => f.write_str("garbage collection is paused"),
        }
    }
}

/// Formats a clock jump, for example `3 hours back`.
pub fn clock_jump_text(seconds: i64) -> String {
    format!("{} {}", period(seconds.unsigned_abs()), if seconds < 0 { "back" } else { "ahead" })
}

/// Returns a human-readable notice if locks expire late because of
/// [unconfirmed time](pb::Calendar::lock_date). Only locks are affected, so this is not a reason to suspend
/// destructive work (a doubt).
pub fn late_locks(map: &pb::ClusterMapReply) -> Option<String> {
    let minutes = map.calendar.as_ref()?.unconfirmed_ns.div_ceil(60_000_000_000);
    (minutes > 0).then(|| {
        format!("locks expire {} late, because the clocks may be that far ahead", period(60 * minutes))
    })
}

/// Returns all current reasons to suspend destructive work (doubts), most serious first. An admin's pause is
/// listed only if there is no other reason.
pub fn all(map: &pb::ClusterMapReply) -> Vec<Doubt> {
    let seen = map.doubts.unwrap_or_default();
    let backups = map.backup_settings.as_ref();
    let doubts = [
        (seen.leap_seconds != 0).then_some(Doubt::ClockJump(seen.leap_seconds)),
        (seen.lead_seconds != 0).then_some(Doubt::Lead(seen.lead_seconds)),
        backups.and_then(|backups| backups.newer).map(Doubt::NewerBackup),
        seen.is_copy.then_some(Doubt::Copy),
        backups.and_then(|backups| backups.unreviewed).map(|restore| Doubt::Restored(Time(restore.cut))),
        (seen.gap_seconds != 0).then_some(Doubt::Gap(seen.gap_seconds)),
        seen.is_unknown.then_some(Doubt::Unknown),
    ];
    let mut doubts = doubts.into_iter().flatten().collect::<Vec<_>>();
    if doubts.is_empty() && map.collection_paused {
        doubts.push(Doubt::Paused);
    }
    doubts
}

impl DestructiveWork {
    /// Returns the most serious reason (doubt) for which this kind of work is currently suspended.
    pub fn stopped_by(self, map: &pb::ClusterMapReply) -> Option<Doubt> {
        all(map).into_iter().find(|doubt| doubt.stops(self))
    }

    pub fn waits(self, map: &pb::ClusterMapReply) -> bool {
        self.stopped_by(map).is_some()
    }
}
