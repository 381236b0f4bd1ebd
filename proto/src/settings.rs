//! The kinds of settings that a directory can have, and who may remove them (ADR 0058).
//!
//! A setting belongs to the inode of its directory. `client/src/settings/` finds settings, and transfers them
//! when another inode replaces the directory.

use crate::access::Role;
use crate::pb::change_handover::Change;
use crate::{pb, policy, retention, totals};

/// Maximum number of directories in one request about settings.
pub const DIRECTORIES_MAX: usize = 4096;
/// An id for `ListHandovers` that only asks whether a janitor is running.
pub const NO_HANDOVER: u64 = u64::MAX;

/// A kind of setting on a directory.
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

    /// Returns a human-readable name, for use in phrases like "its quota".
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
/// directory. `role_in` gives the caller's role for a list of access areas.
///
/// # Errors
/// Returns a human-readable reason for the refusal.
pub fn check_may_end(
    own: &pb::Policies,
    areas: &[u64],
    role_in: impl Fn(&[u64]) -> Role,
) -> Result<(), String> {
    let kept = retention::own(own).and_then(|own| own.kept).unwrap_or_default();
    // Any writer can make a scratch directory, which retains no history, so its policy needs no admin.
    let is_of_admin = ![pb::Kept::default(), retention::of_scratch()].contains(&kept)
        || policy::share(own).is_some()
        || pb::Versioning::of(own).is_some();
    let what = if !totals::quotas(own).is_empty() && role_in(&[]) < Role::Admin {
        "its quota, which needs the role admin in the whole cluster"
    } else if is_of_admin && role_in(areas) < Role::Admin {
        "its retention or its policy share, which needs the role admin"
    } else if policy::durable(own).is_some() && role_in(areas) < Role::Admin {
        "its policy durable, which needs the role admin"
    } else {
        return Ok(());
    };
    Err(format!("permission denied: this would end {what}"))
}

/// The key in which `eggsctl sync --follow` records its source. While a directory has this key, nothing
/// expires there.
pub const FOLLOWER_KEY: &str = ".follow";
/// Prefix of the names of the snapshots that `eggsctl sync --follow` takes after each round.
const FOLLOWER_SNAPSHOT: &str = "follow-";

/// Returns the name of the snapshot that contains a follower's source as of the instant `at`.
pub fn follower_snapshot(at: crate::Time) -> String {
    format!("{FOLLOWER_SNAPSHOT}{}", at.0)
}

pub fn is_follower_snapshot(name: &str) -> bool {
    name.strip_prefix(FOLLOWER_SNAPSHOT).is_some_and(|at| at.parse::<u64>().is_ok())
}

impl pb::Pin {
    /// Returns whether the janitor took the snapshot, for an export or for a policy such as `daily=7`.
    pub fn is_automatic(&self) -> bool {
        self.is_of_export() || self.made_by.contains('=')
    }

    /// Returns the directory that the snapshot belongs to in listings and for grants. The history that the
    /// snapshot keeps is always below `directory`.
    pub fn listed_at(&self) -> u64 {
        if self.successor == 0 { self.directory } else { self.successor }
    }
}

impl pb::ChangeHandover {
    /// Returns whether this change is requested by the handover's user, as opposed to the janitor.
    pub fn is_of_sender(&self) -> bool {
        matches!(self.change, Some(Change::Add(_) | Change::Remove(_)))
    }
}

impl pb::Handover {
    /// Returns the top directories of the handover's two trees.
    pub fn tops(&self) -> impl Iterator<Item = u64> {
        self.old.iter().chain(&self.new).map(|top| top.inode)
    }
}
