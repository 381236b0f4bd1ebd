//! The times during which directories had a path. A directory that is moved leaves its versions at their keys, so each of its paths
//! shows only a part of its entries.

use eggs_proto::pb::Interval;
use eggs_proto::{InodeId, pb};

/// A directory, and when one path led to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stay {
    pub directory: InodeId,
    /// It lasts unless the directory, or one above it, was moved away.
    pub time: Interval,
    /// The same, with the times before and after at which no key showed its entries. A drop covers those too, so that space returns.
    pub claim: Interval,
}

impl Stay {
    pub fn always(directory: InodeId) -> Stay {
        Stay { directory, time: Interval::ALWAYS, claim: Interval::ALWAYS }
    }

    /// The stay of the directory that an entry of this one leads to, if it had this path.
    pub fn below(self, entry: &pb::Entry) -> Option<Stay> {
        let pb::KeyState { arrived_at, has_left, .. } = entry.at_key();
        let directory = InodeId(entry.target);
        // Otherwise it came back under this name, or has taken its versions along below level 5.
        let has_versions = entry.died_at == 0 || entry.owned || has_left;
        let named_at = if entry.came_from.is_none() { entry.created_at } else { arrived_at };
        let was_there = !self.time.within(Interval { since: named_at, ..entry.life() }).is_empty();
        let own = Interval { since: arrived_at, until: if has_left { entry.died_at } else { u64::MAX } };
        let stay = Stay { directory, time: self.time.within(own), claim: self.claim.within(own) };
        (directory.is_directory() && has_versions && was_there).then_some(stay)
    }

    /// The entry of a file or a marker as this path has it.
    pub fn clip(self, mut entry: pb::Entry) -> Option<pb::Entry> {
        let life = entry.life();
        let part = life.within(self.time);
        if part.until < life.until {
            entry.key_state.get_or_insert_default().left_gap = true;
        }
        entry.part = (part != life).then_some(part);
        (part == life || !part.is_empty()).then_some(entry)
    }

    /// What the drop of this part of an entry covers.
    pub(super) fn widen(self, part: Interval, life: Interval) -> Interval {
        let since = if part.since == self.time.since { self.claim.since } else { part.since };
        // A file that lives on elsewhere must not be unlinked.
        let until =
            if part.until == self.time.until && !life.lasts() { self.claim.until } else { part.until };
        Interval { since, until }.within(life)
    }
}

/// The part of a hard link during which it led to `content`, an entry of its anchor.
pub(super) fn behind_link(link: &pb::Entry, content: pb::Entry) -> Option<pb::Entry> {
    let shown = link.part.unwrap_or(link.life());
    // Below level 5, all contents were one version.
    let part = shown.within(Interval { since: content.at_key().arrived_at, ..content.life() });
    let mut state = link.at_key();
    state.left_gap &= part.until == shown.until;
    // The link leads to other contents now, so it cannot bring these back.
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
