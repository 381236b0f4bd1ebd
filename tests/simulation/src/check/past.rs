//! Checks which history the shards keep and which they drop.
//!
//! Former modes are compared with the clients' own record of who set them and when. Only changes made at
//! level 2 keep the previous value, so the result of a read is certain only if the first change after its
//! instant was such a change.

use eggs_proto::limits::PAST_ATTRIBUTES_MAX;
use eggs_proto::{InodeId, Time};

use super::facts::Facts;
use crate::client::workload::MODE_BITS;
use crate::history::{Claim, History, Outcome};

/// Checks the instant from which each directory claims to have complete history. That instant must not
/// precede the last death that was purged from the directory. It must also not precede the last collected
/// death, unless that name had newer versions.
pub(crate) fn check(facts: &Facts, wrong: &mut Vec<String>) {
    for (edge, versions) in &facts.versions {
        let Some(&whole_since) = facts.whole_since.get(&edge.directory) else { continue };
        let removed_until = facts.removed_until.get(&edge.directory).copied().unwrap_or_default();
        for version in versions.iter().filter(|version| version.purged && version.noted) {
            let whole_since = if version.by_collector { removed_until } else { whole_since };
            if version.died.is_some_and(|(died_at, _)| whole_since < died_at) {
                wrong.push(format!(
                    "{edge:?} has lost {version:?}, and its directory says it is whole since {whole_since:?}"
                ));
            }
        }
    }
}

/// Returns whether a read may be rejected because its instant precedes the directory's complete history, or
/// because the directory is gone.
pub(crate) fn is_not_kept(facts: &Facts, directory: InodeId, at: Time) -> bool {
    facts.removed_until.get(&directory).is_none_or(|&removed_until| at < removed_until)
}

/// Whether an inode may have had the mode at an instant.
pub(crate) fn was_mode(history: &History, inode: InodeId, mode: u32, at: Time) -> bool {
    let mut sets: Vec<(Time, u32, bool)> = Vec::new();
    for operation in history.operations.iter().filter(|operation| operation.outcome != Outcome::Refused) {
        for claim in &operation.claims {
            let Claim::Set { inode: set, at: set_at, kept } = claim else { continue };
            if *set != inode {
                continue;
            }
            let new = operation.id & MODE_BITS;
            match set_at {
                Some(set_at) => sets.push((*set_at, new, *kept)),
                // The client never learned when, or whether, this change took effect.
                None if new == mode || !kept => return true,
                None => {}
            }
        }
    }
    sets.sort_unstable();
    let later = sets.partition_point(|(set_at, ..)| *set_at <= at);
    let is_known = sets.get(later).is_none_or(|(.., kept)| *kept) && sets.len() - later < PAST_ATTRIBUTES_MAX;
    let first = if inode.is_directory() { 0o755 } else { 0o644 };
    let was = later.checked_sub(1).map_or(first, |last| sets[last].1);
    !is_known || mode == was
}
