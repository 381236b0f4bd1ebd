//! A cluster in doubt destroys nothing (RG-43, ADR 0085). This is the one table of what waits, and why.

use std::fmt;

use crate::text::{period, utc_minute};
use crate::{Time, pb};

/// With this command, an admin says that the clocks are right.
pub const TRUST_CLOCK: &str = "eggsctl gc run --trust-clock";

/// A reason to believe that the cluster would destroy what people still need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// The clocks of most hosts have leapt by so many seconds.
    Leap(i64),
    /// The cluster's time is so many seconds ahead of the clocks.
    Lead(u64),
    /// A place has a backup with changes that the cluster lacks.
    NewerBackup(pb::NewerBackup),
    Copy,
    /// Nobody has reviewed the restore of this cut.
    Restored(Time),
    /// The cluster has just started after so many seconds. This ends by itself.
    Gap(u64),
    /// The registry does not know yet whether there is a doubt.
    Unknown,
    /// `eggsctl gc pause`.
    Paused,
}

/// Work that cannot be undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destruction {
    /// Of history, and of files that expire.
    Collection,
    /// Of backups.
    Thinning,
    /// Of blocks that no file needs.
    Erasure,
    /// Exports delete and overwrite objects.
    Export,
    Purge,
    /// Of a disk that is away.
    GivingUp,
}

impl Doubt {
    pub fn stops(self, work: Destruction) -> bool {
        use Destruction::{Collection, GivingUp, Purge, Thinning};
        match self {
            Doubt::NewerBackup(_) | Doubt::Restored(_) => true,
            // Repair must not wait for these.
            Doubt::Leap(_) | Doubt::Lead(_) | Doubt::Copy => work != GivingUp,
            // This ends within a heartbeat, so it refuses nobody.
            Doubt::Unknown => !matches!(work, Purge | GivingUp),
            Doubt::Gap(_) | Doubt::Paused => matches!(work, Collection | Thinning),
        }
    }

    pub fn is_about_clocks(self) -> bool {
        matches!(self, Doubt::Leap(_) | Doubt::Lead(_) | Doubt::Gap(_))
    }

    /// The command that ends it.
    pub fn command(self) -> &'static str {
        match self {
            Doubt::NewerBackup(_) => "eggsctl gc run --discard-newer",
            _ if self.is_about_clocks() => TRUST_CLOCK,
            _ => "eggsctl gc run",
        }
    }
}

/// What was seen, for people.
impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Doubt::Leap(seconds) => write!(f, "the clocks have jumped {}", leap_text(seconds)),
            Doubt::Lead(seconds) => {
                write!(f, "the cluster's time is {} ahead of the clocks, and stands still", period(seconds))
            }
            Doubt::NewerBackup(newer) => {
                write!(f, "a backup of {} has changes that this cluster lacks", utc_minute(Time(newer.cut)))
            }
            Doubt::Copy => f.write_str("this cluster runs from a copy of its data directories"),
            Doubt::Restored(cut) => {
                write!(f, "the cluster was restored from its backup of {}", utc_minute(cut))
            }
            Doubt::Gap(seconds) => write!(f, "by its clocks, the cluster was off for {}", period(seconds)),
            Doubt::Unknown => f.write_str("the registry has a new leader"),
            Doubt::Paused => f.write_str("garbage collection is paused"),
        }
    }
}

/// As in `3 hours back`.
pub fn leap_text(seconds: i64) -> String {
    format!("{} {}", period(seconds.unsigned_abs()), if seconds < 0 { "back" } else { "ahead" })
}

/// For people: that locks wait for [unconfirmed time](pb::Calendar::lock_date). Nothing else does, so this is not a doubt.
pub fn late_locks(map: &pb::ClusterMapReply) -> Option<String> {
    let minutes = map.calendar.as_ref()?.unconfirmed_ns.div_ceil(60_000_000_000);
    (minutes > 0)
        .then(|| format!("locks end {} late, because the clocks may be that far ahead", period(60 * minutes)))
}

/// All doubts of a cluster, the gravest first. A pause is listed only if there is no other.
pub fn all(map: &pb::ClusterMapReply) -> Vec<Doubt> {
    let seen = map.doubts.unwrap_or_default();
    let backups = map.backup_settings.as_ref();
    let doubts = [
        (seen.leap_seconds != 0).then_some(Doubt::Leap(seen.leap_seconds)),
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

impl Destruction {
    /// The gravest doubt that stops it.
    pub fn stopped_by(self, map: &pb::ClusterMapReply) -> Option<Doubt> {
        all(map).into_iter().find(|doubt| doubt.stops(self))
    }

    pub fn waits(self, map: &pb::ClusterMapReply) -> bool {
        self.stopped_by(map).is_some()
    }
}
