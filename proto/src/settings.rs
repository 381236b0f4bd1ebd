//! The list of what can be set on a directory, and who may end it (ADR 0058).
//!
//! A setting belongs to the inode of its directory. `client/src/settings/` finds settings, and hands them
//! over when another inode takes that place.

use crate::access::Role;
use crate::pb::change_handover::Change;
use crate::{pb, policy, retention, totals};

/// The most directories in one request about settings.
pub const DIRECTORIES_MAX: usize = 4096;
/// As the id of `ListHandovers`, it only asks whether a janitor works.
pub const NO_HANDOVER: u64 = u64::MAX;

/// A kind of thing that is set on a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    Quota,
    Policies,
    Grants,
    Snapshots,
    Export,
    AccessKeyRoot,
    Keys,
    Mount,
    ShareLinks,
}

impl Setting {
    pub const ALL: [Setting; 9] = [
        Setting::Quota,
        Setting::Policies,
        Setting::Grants,
        Setting::Snapshots,
        Setting::Export,
        Setting::AccessKeyRoot,
        Setting::Keys,
        Setting::Mount,
        Setting::ShareLinks,
    ];

    /// For people, as in "its quota".
    pub fn name(self) -> &'static str {
        match self {
            Setting::Quota => "quota",
            Setting::Policies => "policies",
            Setting::Grants => "grants",
            Setting::Snapshots => "snapshots",
            Setting::Export => "export",
            Setting::AccessKeyRoot => "access keys",
            Setting::Keys => "keys",
            Setting::Mount => "mount",
            Setting::ShareLinks => "share links",
        }
    }
}

/// Refuses a caller who may not unset all of a directory's `own` policies, and so may not remove the
/// directory. `role_in` gives the caller's role for a list of areas.
///
/// # Errors
/// The reason, for people.
pub fn check_may_end(
    own: &pb::Policies,
    areas: &[u64],
    role_in: impl Fn(&[u64]) -> Role,
) -> Result<(), String> {
    let kept = retention::own(own).and_then(|own| own.kept).unwrap_or_default();
    // Any writer can make a scratch directory, which keeps nothing.
    let is_of_admin = ![pb::Kept::default(), retention::of_scratch()].contains(&kept)
        || policy::share(own).is_some()
        || pb::Versioning::of(own).is_some();
    let what = if !totals::quotas(own).is_empty() && role_in(&[]) < Role::Admin {
        "its quota, which needs the role admin in the whole cluster"
    } else if is_of_admin && role_in(areas) < Role::Admin {
        "its retention or its policy share, which needs the role admin"
    } else {
        return Ok(());
    };
    Err(format!("permission denied: this would end {what}"))
}

/// The key in which `eggsctl sync --follow` records its source. While a directory has it, nothing expires
/// there.
pub const FOLLOWER_KEY: &str = ".follow";
/// Begins the names of the snapshots that `eggsctl sync --follow` makes after each round.
const FOLLOWER_SNAPSHOT: &str = "follow-";

/// The name of the snapshot that has the source of a follower as it was `at` that instant.
pub fn follower_snapshot(at: crate::Time) -> String {
    format!("{FOLLOWER_SNAPSHOT}{}", at.0)
}

pub fn is_follower_snapshot(name: &str) -> bool {
    name.strip_prefix(FOLLOWER_SNAPSHOT).is_some_and(|at| at.parse::<u64>().is_ok())
}

impl pb::Pin {
    /// Whether the janitor has made it, for an export or for a policy such as `daily=7`.
    pub fn is_automatic(&self) -> bool {
        self.is_of_export() || self.made_by.contains('=')
    }

    /// The directory whose snapshot this is for people and grants. What it keeps is always below `directory`.
    pub fn listed_at(&self) -> u64 {
        if self.successor == 0 { self.directory } else { self.successor }
    }
}

impl pb::ChangeHandover {
    /// Whether the user of a handover asks for this, and not the janitor.
    pub fn is_of_sender(&self) -> bool {
        matches!(self.change, Some(Change::Add(_) | Change::Remove(_)))
    }
}

impl pb::Handover {
    /// The top directories of its two trees.
    pub fn tops(&self) -> impl Iterator<Item = u64> {
        self.old.iter().chain(&self.new).map(|top| top.inode)
    }
}
