//! Preserves the contents of a queued file that cannot be linked under its name, by storing them as a deleted
//! entry. This is called a burial (HO-7). The entry goes to the first of these directories that still exists:
//! the file's own, a known ancestor, the top of the client's tree, or the root.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::limits::NAME_BYTES_MAX;
use eggs_proto::pb::write_op::Op;
use eggs_proto::policy::DEFAULT_SPAN_BYTES;
use eggs_proto::{InodeId, pb};

/// Chooses the directory in which the contents of a file that could not be saved are preserved as a deleted
/// entry (buried). All inode ids are the predicted ones that programs have seen.
#[derive(Debug, Default)]
pub(super) struct BurialDestinations {
    parents: BTreeMap<InodeId, InodeId>,
    /// Directories that were removed or never created, each with the one to try instead. The map has no
    /// cycles.
    substitutes: BTreeMap<InodeId, InodeId>,
}

impl BurialDestinations {
    pub fn learn_parent(&mut self, directory: InodeId, parent: InodeId) {
        self.parents.insert(directory, parent);
    }

    pub fn count(&self) -> usize {
        self.parents.len()
    }

    pub fn directory_for(&self, mut directory: InodeId) -> InodeId {
        while let Some(&substitute) = self.substitutes.get(&directory) {
            directory = substitute;
        }
        directory
    }

    /// Records that the result of [`BurialDestinations::directory_for`] does not exist. Returns whether there is
    /// another directory to try.
    pub fn go_up(&mut self, directory: InodeId, top: Option<InodeId>) -> bool {
        let missing = self.directory_for(directory);
        if missing == InodeId::ROOT {
            return false;
        }
        let parent = self.parents.get(&missing).copied();
        // Skip any candidate that resolves to the missing directory itself. That can happen because
        // directories may have been moved since their parents were recorded.
        let above = parent.into_iter().chain(top).map(|it| self.directory_for(it)).find(|&it| it != missing);
        self.substitutes.insert(missing, above.unwrap_or(InodeId::ROOT));
        true
    }
}

/// Returns the name under which the contents of a file that could not be saved are preserved as a deleted
/// entry. The name is unique, so creating and deleting it cannot unlink another file.
pub(super) fn name(name: &[u8], inode: InodeId) -> Bytes {
    let suffix = format!(".{:x}.unfinished", inode.0);
    [&name[..name.len().min(NAME_BYTES_MAX - suffix.len())], suffix.as_bytes()].concat().into()
}

/// Returns the operations that store the contents of a file as a deleted entry of the directory
/// `destination`.
pub(super) fn operations(mut op: Op, inode: InodeId, destination: InodeId) -> Option<Vec<Op>> {
    let (Op::PutSmall(pb::PutSmall { directory, name, replace, expected, appends, .. })
    | Op::LinkEden(pb::LinkEden { directory, name, replace, expected, appends, .. })) = &mut op
    else {
        return None;
    };
    *directory = destination.0;
    *name = self::name(name, inode);
    *replace = pb::Replace::Refuse.into();
    *expected = 0;
    *appends = false;
    let unlink =
        Op::Unlink(pb::Unlink { directory: destination.0, name: name.clone(), ..Default::default() });
    Some(vec![op, unlink])
}

/// Returns the fallback layout for contents whose own layout the shard has rejected. This layout uses the
/// fewest disks with which the contents still survive the loss of one disk.
pub(super) fn fallback_layout() -> pb::SpanPolicy {
    pb::SpanPolicy { rules: vec![pb::SpanRule { max_size: DEFAULT_SPAN_BYTES, data: 1, parity: 1 }] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_of_missing_directory_falls_back_to_parents_then_top_directory_then_root() {
        let [own, parent, top] = [11, 12, 13].map(InodeId);
        let mut burials = BurialDestinations::default();
        burials.learn_parent(own, parent);
        burials.learn_parent(parent, own);
        for next in [parent, top, InodeId::ROOT] {
            assert!(burials.go_up(own, Some(top)));
            assert_eq!(burials.directory_for(own), next);
        }
        assert!(!burials.go_up(own, Some(top)));
    }
}
