//! Defines how far a quota on the size of history may override retention (GC-17, ADR 0078).
//!
//! A [`RetentionCutoff`] only shortens `keep` and `noncurrent` in a directory's retention rule. The collector
//! therefore respects the grace period, snapshots and all other reasons for keeping a version as usual.

use eggs_proto::{InodeId, Time};

use crate::retention::{Places, Rule, Said};

/// A retention cutoff: below `top`, retention no longer keeps entries that were deleted or replaced at or
/// before `until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionCutoff {
    pub top: InodeId,
    pub until: Time,
}

impl RetentionCutoff {
    /// Applies this cutoff to the `rule` of a directory, for decisions made at `now`. `places` must have
    /// nothing [`missing`](Places::missing) for the directory.
    ///
    /// Entries that were created before the directory was moved below `top` keep their retention. Otherwise a
    /// writer could expire any history by moving it.
    pub fn shorten(self, rule: Rule, places: &Places, directory: InodeId, now: Time) -> Rule {
        let entered_at = places.entered_at(directory, self.top);
        let longest = now.0.saturating_sub(self.until.0);
        let shortened = rule.keep.iter().map(|said| Said { value: said.value.min(longest), ..*said });
        let mut keep = shortened.collect::<Vec<_>>();
        if !entered_at.is_unset() {
            keep.extend(rule.keep.iter().map(|said| Said { left: said.left.min(entered_at), ..*said }));
        }
        Rule { keep, noncurrent: rule.noncurrent.shortened(longest, entered_at), ..rule }
    }
}
