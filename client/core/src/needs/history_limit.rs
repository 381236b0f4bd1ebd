//! What a limit on history may take from retention (GC-17, ADR 0078).
//!
//! A [`Cut`] only shortens `keep` and `noncurrent` in the rule of a directory. So the collector decides as ever about the grace, snapshots and all other needs.

use eggs_proto::{InodeId, Time};

use crate::retention::{Places, Rule, Said};

/// Below `top`, retention no longer keeps what died at or before `until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cut {
    pub top: InodeId,
    pub until: Time,
}

impl Cut {
    /// The `rule` of a directory under this cut, for verdicts at `now`. Nothing may be [`missing`](Places::missing) for the directory.
    ///
    /// Entries that were made before the directory came below `top` keep their retention. Otherwise a writer could end any history by moving it.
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
