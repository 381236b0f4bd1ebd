//! Counts the entries that an export leaves out. Each run (round) of the export only visits what has changed,
//! so it adjusts the count of the previous run.

use eggs_proto::pb;
use parking_lot::Mutex;

use crate::TreePath;

/// The reason why an entry has no object, or only an incomplete object.
#[derive(Clone, Copy)]
pub(super) enum LeftOutReason {
    Name,
    Link,
    Attributes,
}

/// Whether the tree has a left-out entry now, and whether it had that entry in the export's previous run.
#[derive(Clone, Copy)]
pub(super) struct EntryPresence {
    pub now: bool,
    pub before: bool,
}

#[derive(Default)]
pub(super) struct LeftOutTally {
    counted: Mutex<pb::LeftOut>,
    continues: bool,
}

impl LeftOutTally {
    /// Continues the count of left-out entries from the export's previous run. Starts from zero if there is
    /// no such count, or if a count has no example paths left, so that new ones must be found.
    pub fn after(before: Option<pb::LeftOut>) -> LeftOutTally {
        let before = before.filter(|before| {
            !before
                .names
                .iter()
                .chain(&before.links)
                .chain(&before.attributes)
                .any(pb::CountedPaths::lacks_paths)
        });
        LeftOutTally { continues: before.is_some(), counted: before.unwrap_or_default().into() }
    }

    /// Returns whether this run of the export must also list the directories that have not changed.
    pub fn needs_whole_tree(&self) -> bool {
        !self.continues
    }

    pub fn note(&self, reason: LeftOutReason, directory: &TreePath, name: &[u8], presence: EntryPresence) {
        self.note_path(reason, || directory.join(name), presence);
    }

    pub fn note_path(&self, reason: LeftOutReason, path: impl FnOnce() -> TreePath, presence: EntryPresence) {
        let is_counted = presence.before && self.continues;
        if presence.now == is_counted {
            return;
        }
        let path = path().to_string();
        let mut counted = self.counted.lock();
        let paths = match reason {
            LeftOutReason::Name => counted.names.get_or_insert_default(),
            LeftOutReason::Attributes => counted.attributes.get_or_insert_default(),
            LeftOutReason::Link => counted.links.get_or_insert_default(),
        };
        if presence.now {
            paths.insert(path.as_bytes());
        } else {
            paths.remove(path.as_bytes());
        }
    }

    pub fn counted(&self) -> pb::LeftOut {
        self.counted.lock().clone()
    }
}
