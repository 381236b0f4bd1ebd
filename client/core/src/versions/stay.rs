//! The periods during which directories were at a path. A directory that is moved leaves its versions at
//! their keys, so each of its paths shows only some of its entries.

use eggs_proto::pb::Interval;
use eggs_proto::{InodeId, pb};

/// A directory, and the period during which one path led to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stay {
    pub directory: InodeId,
    /// The period during which the path led to the directory. The period is open-ended unless the directory
    /// or one of its ancestors was moved away.
    pub time: Interval,
    /// `time`, extended by the periods before and after it in which no key showed the directory's entries.
    /// Dropping a version covers those periods too, so that space is freed.
    pub claim: Interval,
}

impl Stay {
    pub fn always(directory: InodeId) -> Stay {
        Stay { directory, time: Interval::ALWAYS, claim: Interval::ALWAYS }
    }

    /// Returns the period (stay) during which the subdirectory that `entry` points to was at this path, if it
    /// ever was.
    pub fn below(self, entry: &pb::Entry) -> Option<Stay> {
        let pb::KeyState { arrived_at, has_left, .. } = entry.at_key();
        let directory = InodeId(entry.target);
        // If none of these conditions is true, the directory was restored under this name, or it was moved
        // below feature level 5 and its versions moved with it.
        let has_versions = entry.died_at == 0 || entry.owned || has_left;
        let named_at = if entry.came_from.is_none() { entry.created_at } else { arrived_at };
        let was_there = !self.time.within(Interval { since: named_at, ..entry.life() }).is_empty();
        let own = Interval { since: arrived_at, until: if has_left { entry.died_at } else { u64::MAX } };
        let stay = Stay { directory, time: self.time.within(own), claim: self.claim.within(own) };
        (directory.is_directory() && has_versions && was_there).then_some(stay)
    }

    /// Returns the entry of a file or a delete marker, clipped to the period during which the directory was
    /// at this path.
    pub fn clip(self, mut entry: pb::Entry) -> Option<pb::Entry> {
        let life = entry.life();
        let part = life.within(self.time);
        if part.until < life.until {
            entry.key_state.get_or_insert_default().left_gap = true;
        }
        entry.part = (part != life).then_some(part);
        (part == life || !part.is_empty()).then_some(entry)
    }

    /// Returns the time interval that is dropped when the interval `part` of an entry's lifetime is dropped,
    /// including adjacent periods in which no key showed the entry.
    pub(super) fn widen(self, part: Interval, life: Interval) -> Interval {
        let since = if part.since == self.time.since { self.claim.since } else { part.since };
        // A file that still exists elsewhere must not be unlinked.
        let until =
            if part.until == self.time.until && !life.lasts() { self.claim.until } else { part.until };
        Interval { since, until }.within(life)
    }
}

/// Returns the part of a hard link's lifetime during which it pointed to `content`, an entry in the file's
/// hidden directory (anchor).
pub(super) fn behind_link(link: &pb::Entry, content: pb::Entry) -> Option<pb::Entry> {
    let shown = link.part.unwrap_or(link.life());
    // Below feature level 5, all successive contents of a hard-linked file counted as one version.
    let part = shown.within(Interval { since: content.at_key().arrived_at, ..content.life() });
    let mut state = link.at_key();
    state.left_gap &= part.until == shown.until;
    // The link points to other contents now, so it cannot restore these contents.
    let is_replaced = content.died_at != 0;
    state.has_left |= is_replaced && link.owned;
    let entry = pb::Entry {
        attributes: content.attributes.map(|file| pb::Attributes { inode: link.target, ..file }),
        owned: link.owned && !is_replaced,
        key_state: state.if_set(),
        part: (part != link.life()).then_some(part),
        ..link.clone()
    };
    (!part.is_empty() && entry.attributes.is_some()).then_some(entry)
}
