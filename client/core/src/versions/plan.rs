//! Plans the writes that delete a key or drop one of its versions.
//!
//! A plan is based on what a [`Reader`] has seen. If that is stale, the shard rejects the plan with
//! `Changed`, and the caller plans again.

use std::ops::ControlFlow;

use bytes::Bytes;
use eggs_proto::names::other_of_key;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, pb};

use super::{KeyVersion, Kind, Reader, Step, VersionId};

/// Maximum number of hidden `null` versions that one plan drops.
const HIDDEN_MAX: usize = 256;

/// Returns the operations that delete a key, to be sent in one write. `name` is the first of the two file
/// names that the key can have, and `marked` is the name that gets the delete marker.
pub fn deletion(
    directory: InodeId,
    name: &Bytes,
    marked: &Bytes,
    attributes: pb::NewAttributes,
) -> Vec<write_op::Op> {
    let directory = directory.0;
    let unlink =
        |name| write_op::Op::Unlink(pb::Unlink { directory, name, expected: 0, spares_placeholder: true });
    // Unlink the key's second file name first, or an older file under that name would be visible for an
    // instant.
    let names = other_of_key(name).map(Bytes::from).into_iter().chain([name.clone()]);
    let marker = pb::AddMarker { directory, name: marked.clone(), attributes: Some(attributes) };
    names.map(unlink).chain([write_op::Op::AddMarker(marker)]).collect()
}

#[derive(Debug, Clone, PartialEq)]
pub enum Plan {
    /// The key has no such version.
    Missing,
    /// The given version would be restored, but no directory currently exists at its path.
    NeedsDirectory(Box<KeyVersion>),
    /// The version is an implied delete marker, and the deleted file that it hides cannot be restored.
    Blocked,
    Drop(Box<Dropping>),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Dropping {
    pub version: KeyVersion,
    /// The operations to send, one after another, each to the shard of its directory.
    pub ops: Vec<pb::DropVersion>,
    /// Whether `ops` drops only some of the versions that `version` hides, so that another plan must follow.
    pub is_partial: bool,
    /// Set if the newest remaining version cannot be restored in place. From feature level 5 on, a copy of
    /// [`Planner::left`] stands in for that version under the new name. If this operation fails, the version
    /// stays hidden by an implied delete marker.
    pub undelete: Option<pb::UndeleteInode>,
}

/// Finds a version in the output of a [`Reader`], along with the other versions that dropping it affects. The
/// path must have versioning.
#[derive(Debug)]
pub struct Planner {
    id: VersionId,
    found: Option<KeyVersion>,
    /// The newest version that remains after the drop.
    left: Option<KeyVersion>,
    hidden: Vec<KeyVersion>,
    /// The file copies that were made to restore the version and now represent it, newest first.
    stand_ins: Vec<KeyVersion>,
}

impl Planner {
    pub fn new(id: VersionId) -> Planner {
        Planner { id, found: None, left: None, hidden: Vec::new(), stand_ins: Vec::new() }
    }

    /// Processes one step of the reader. Returns `Break` once the planner has seen enough.
    pub fn take(&mut self, step: Step) -> ControlFlow<()> {
        match step {
            Step::Version(version) if version.id == self.id => self.found = Some(version),
            Step::Version(version) if is_stored(&version) && self.left.is_none() => {
                self.left = Some(version);
            }
            Step::Passed(version) if version.id == self.id && !version.entry.is_dropped() => {
                let list = if self.found.is_some() { &mut self.hidden } else { &mut self.stand_ins };
                list.push(version);
            }
            Step::End => return ControlFlow::Break(()),
            _ => {}
        }
        let has_enough = match self.id {
            VersionId::Null => self.hidden.len() >= HIDDEN_MAX,
            VersionId::Inode(_) | VersionId::Implied(_) => self.found.is_some() && self.left.is_some(),
        };
        if has_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Returns the newest version that remains after the drop.
    pub fn left(&self) -> Option<&KeyVersion> {
        self.left.as_ref()
    }

    /// Returns the operations that drop only the `null` versions that a newer `null` version hides.
    pub fn drop_hidden(&self, reader: &Reader) -> Vec<pb::DropVersion> {
        self.hidden.iter().map(|hidden| drop_of(reader, hidden, self.found.as_ref())).collect()
    }

    pub fn finish(self, reader: &Reader) -> Plan {
        // Drop hidden versions first, or they would become visible.
        let ops = self.drop_hidden(reader);
        let Some(version) = self.found else { return Plan::Missing };
        let is_partial = ops.len() >= HIDDEN_MAX;
        let mut plan = Dropping { version, ops, is_partial, undelete: None };
        if is_partial {
            return Plan::Drop(Box::new(plan));
        }
        let is_stored = is_stored(&plan.version);
        if is_stored {
            plan.ops.push(drop_of(reader, &plan.version, self.left.as_ref()));
        }
        plan.ops.extend(self.stand_ins.iter().rev().map(|copy| drop_of(reader, copy, self.left.as_ref())));
        let comes_back =
            |left: &KeyVersion| plan.version.is_latest && left.kind == Kind::File && !left.is_living();
        let Some(left) = self.left.filter(comes_back) else { return Plan::Drop(Box::new(plan)) };
        let Some(living) = reader.place().living else { return Plan::NeedsDirectory(Box::new(left)) };
        match reader.free_name(plan.ops.last().and_then(pb::DropVersion::unlinked)) {
            Some(name) if reader.can_revive(&left) => plan.revive(reader, &left, name),
            Some(name) if !would_become_null(reader, &left) => {
                plan.undelete = Some(undelete(&left, living, name));
            }
            _ if is_stored => {}
            _ => return Plan::Blocked,
        }
        Plan::Drop(Box::new(plan))
    }
}

impl Dropping {
    /// Restores `newest`, in the same operation as the drop (S3-11) if both are in the same directory.
    fn revive(&mut self, reader: &Reader, newest: &KeyVersion, revive_as: Bytes) {
        let directory = newest.directory.0;
        match self.ops.last_mut() {
            Some(last) if last.directory == directory && last.newest.is_some() => last.revive_as = revive_as,
            _ => self.ops.push(pb::DropVersion {
                newest: Some(newest.to_wire()),
                revive_as,
                ..reader.seen_in(newest.directory)
            }),
        }
    }
}

/// Returns whether `version` needs a drop operation. An implied delete marker that is the latest version does
/// not, because it disappears when the file that it hides is restored.
fn is_stored(version: &KeyVersion) -> bool {
    version.kind != Kind::ImpliedMarker || !version.is_latest
}

/// Returns the operation that drops `version`. The shard can only check the remaining version `staying` if
/// that is a deleted entry in the same directory.
fn drop_of(reader: &Reader, version: &KeyVersion, staying: Option<&KeyVersion>) -> pb::DropVersion {
    let newest =
        staying.filter(|staying| staying.directory == version.directory && staying.entry.died_at != 0);
    pb::DropVersion {
        dropped: Some(version.to_wire()),
        part: reader.dropped_part(version),
        newest: newest.map(KeyVersion::to_wire).filter(|newest| *newest != version.to_wire()),
        ..reader.seen_in(version.directory)
    }
}

/// Returns whether restoring `version` into another directory would turn it into a `null` version, which the
/// next put would replace (S3-10). A file that moves to another directory becomes a new version there.
fn would_become_null(reader: &Reader, version: &KeyVersion) -> bool {
    let is_on = reader.place().versioned.as_ref().is_some_and(|versioned| versioned.versioning.is_on());
    !is_on && version.id != VersionId::Null
}

fn undelete(version: &KeyVersion, new_directory: InodeId, new_name: Bytes) -> pb::UndeleteInode {
    let pb::VersionEntry { name, died_at, target } = version.to_wire();
    let directory = version.directory.0;
    pb::UndeleteInode { directory, name, died_at, target, new_directory: new_directory.0, new_name }
}
