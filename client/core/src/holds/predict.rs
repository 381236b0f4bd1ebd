//! Predicts the shard's result for a change, and applies the change to the cached names and attributes.
//!
//! Only simple changes that succeed are predicted. Everything else is left to the shard, so that its rules
//! are not duplicated here.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::{INLINE_BYTES_MAX, PATH_BYTES_MAX};
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, acl, pb, xattrs};

use super::HoldSequence;
use super::name_cache::{CachedDirectory, CachedInode, CachedName, ListingProgress, NameCache};
use crate::crc::{self, Crc};

const PERMISSIONS: u32 = 0o7777;

/// The kind of a new inode. Each kind has its own reserved ids, because ids must be used in increasing order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NewInodeKind {
    Inline,
    /// A file whose contents are stored in blocks. Its id is used when the blocks are written, which is
    /// before the file is linked under its name.
    WithBlocks,
    Directory,
    Symlink,
}

/// Context for predicting one change.
pub(super) struct Predictor<'a> {
    pub known: &'a mut NameCache,
    pub sequence: HoldSequence,
    /// Time of the change on the cluster's clock.
    pub at: u64,
    pub now: Duration,
    pub has_blocks: bool,
    pub placing: pb::Placing,
    pub new_inode: &'a mut dyn FnMut(NewInodeKind) -> Option<InodeId>,
}

pub(super) struct Prediction {
    pub result: Written,
    /// The inode that the change creates or, if it creates none, the inode that it modifies.
    pub inode: InodeId,
    /// The precondition to check if the change is replayed after the lease has ended. Set only if the
    /// operation has no precondition field of its own.
    pub unchanged: Option<pb::Unchanged>,
}

/// A file that is being linked into a directory for the first time.
struct NewFile<'a> {
    directory: u64,
    name: &'a Bytes,
    replace: pb::Replace,
    expected: u64,
    appends: bool,
    given: pb::NewAttributes,
    more: pb::MoreAttributes,
    size: u64,
    crc: u32,
    is_placeholder: bool,
}

impl NewFile<'_> {
    /// Describes the file that `op` creates, leaving the CRC at 0.
    fn of(op: &pb::PutSmall) -> NewFile<'_> {
        NewFile {
            directory: op.directory,
            name: &op.name,
            replace: if op.symlink { pb::Replace::Refuse } else { op.replace() },
            expected: op.expected,
            appends: op.appends,
            given: op.attributes.unwrap_or_default(),
            more: op.more.clone().unwrap_or_default(),
            size: op.bytes.len() as u64,
            crc: 0,
            is_placeholder: op.placeholder,
        }
    }
}

/// The attributes that a file inherits from the version that it replaces.
#[derive(Clone, Copy)]
struct InheritedAttributes {
    replaced: InodeId,
    born_at: u64,
    grows_from: u64,
}

impl Predictor<'_> {
    /// Predicts the result of `op` and updates the cache. Returns `None` and changes nothing if `op` cannot
    /// be predicted. May add a precondition to `op`, in case `op` is replayed after the lease has ended.
    pub fn of(&mut self, op: &mut Op) -> Option<Prediction> {
        match op {
            Op::PutSmall(op) => self.put(op),
            Op::LinkEden(op) => self.link_eden(op),
            Op::HardLink(op) => self.hard_link(op),
            Op::LocalMkdir(op) => self.mkdir(op),
            Op::Unlink(op) => self.unlink(op),
            Op::LocalRmdir(op) => self.rmdir(op),
            Op::Rename(op) => {
                self.rename((op.directory, &op.old_name), (op.directory, &op.new_name), 0, &mut op.replace)
            }
            Op::LocalMove(op)
                if !InodeId(op.target).is_directory()
                    && op.old_directory != op.new_directory
                    && self.known.areas(op.old_directory) == self.known.areas(op.new_directory) =>
            {
                let from = (op.old_directory, &op.old_name);
                let to = (op.new_directory, &op.new_name);
                self.rename(from, to, op.target, &mut op.replace)
            }
            Op::SetAttributes(op) => self.set_attributes(op),
            _ => None,
        }
    }

    fn put(&mut self, op: &mut pb::PutSmall) -> Option<Prediction> {
        let is_plain =
            op.pieces.is_none() && op.not_after == 0 && op.new_version.is_none() && op.special_file == 0;
        let (kind, fits) = if op.symlink {
            (NewInodeKind::Symlink, (1..PATH_BYTES_MAX).contains(&op.bytes.len()) && !op.bytes.contains(&0))
        } else if self.has_blocks {
            (NewInodeKind::WithBlocks, true)
        } else {
            (NewInodeKind::Inline, op.bytes.len() <= INLINE_BYTES_MAX as usize || op.moves_to.is_some())
        };
        if !is_plain || !fits {
            return None;
        }
        let given = op.attributes.unwrap_or_default();
        let mut file = NewFile::of(op);
        let inherited_attributes = self.inherited_attributes(&file)?;
        let inode = (self.new_inode)(kind)?;
        file.crc = crc32fast::hash(&op.bytes);
        let prediction = self.publish(inode, &file, inherited_attributes);
        if kind == NewInodeKind::Inline && !op.bytes.is_empty() && op.moves_to.is_none() {
            self.known.keep_contents(inode, &op.bytes);
        }
        // Store the mtime in the operation, so that a replay after the lease has ended keeps the mtime that
        // programs have already seen.
        op.attributes = Some(pb::NewAttributes { mtime: given.mtime.or(Some(self.at)), ..given });
        Some(prediction)
    }

    /// Predicts the attributes of a file version that is composed of shared ranges (pieces), except for its
    /// id and the time of its write. Such a version is not queued, because only the shard knows whether the
    /// source files of those ranges still exist.
    pub fn version_with_pieces(&mut self, op: &pb::PutSmall) -> Option<pb::Attributes> {
        let pieces = op.pieces.as_ref().filter(|pieces| pieces.hole_bytes == 0)?;
        let sum = crc::join(pieces.pieces.iter().map(|piece| Crc::new(piece.crc, piece.size)));
        let file = NewFile { size: sum.length, crc: sum.value, ..NewFile::of(op) };
        let has_times = file.given.mtime.is_some() && file.more.atime.is_some();
        let inherited_attributes = self.inherited_attributes(&file)?.filter(|_| has_times)?;
        let attributes = self.file_attributes(InodeId::NULL, &file, Some(inherited_attributes));
        Some(pb::Attributes { own_size: Some(op.bytes.len() as u64), ..attributes })
    }

    /// Predicts the result of linking an unfinished (eden) file into a directory. This is only possible for a
    /// file that was written to pre-reserved block locations, because only then does the operation carry the
    /// attributes.
    fn link_eden(&mut self, op: &pb::LinkEden) -> Option<Prediction> {
        let is_plain = op.pieces.is_none()
            && op.not_after == 0
            && op.new_version.is_none()
            && op.xattrs.is_empty()
            && !op.parks;
        let contents = op.contents.as_ref().filter(|_| is_plain)?;
        let file = NewFile {
            directory: op.directory,
            name: &op.name,
            replace: op.replace(),
            expected: op.expected,
            appends: op.appends,
            given: contents.attributes.unwrap_or_default(),
            more: contents.more.clone().unwrap_or_default(),
            size: op.size,
            crc: op.crc,
            is_placeholder: false,
        };
        let inherited_attributes = self.inherited_attributes(&file)?;
        Some(self.publish(InodeId(op.file), &file, inherited_attributes))
    }

    /// Returns what `file` inherits from the version that it replaces, or `Some(None)` if it is a new file.
    /// Returns `None` if it is neither new nor the next version of a cached file.
    fn inherited_attributes(&mut self, file: &NewFile<'_>) -> Option<Option<InheritedAttributes>> {
        let name = self.known.name(file.directory, file.name);
        if !has_only_short_acls(&file.more.xattrs) {
            return None;
        }
        if name == CachedName::Absent {
            return (file.expected == 0 && file.more.identity == 0).then_some(None);
        }
        if file.replace == pb::Replace::Refuse || file.more.inheritance() == pb::Inheritance::Permissions {
            return None;
        }
        let replaced = name.plain().filter(|old| old.is_file() && old.0 == file.expected)?;
        let known = self.known.inodes.get(&replaced)?;
        let old = known.attributes.as_ref()?;
        let or_else = |value: u64, other: u64| if value == 0 { other } else { value };
        let grows = file.appends && old.size <= file.size;
        // Predict an append only to a version that this client created. The shard allows only one new version
        // to extend a given version, and an undeleted version may already have been extended.
        if or_else(old.identity, old.inode) != file.more.identity || (grows && !known.is_own) {
            return None;
        }
        let grows_from = if grows { or_else(old.grows_from, old.inode) } else { 0 };
        Some(Some(InheritedAttributes {
            replaced,
            born_at: or_else(old.born_at, old.created_at),
            grows_from,
        }))
    }

    fn file_attributes(
        &self,
        inode: InodeId,
        file: &NewFile<'_>,
        inherited_attributes: Option<InheritedAttributes>,
    ) -> pb::Attributes {
        pb::Attributes {
            size: file.size,
            crc: Some(file.crc),
            identity: if inherited_attributes.is_some() { file.more.identity } else { inode.0 },
            born_at: file
                .more
                .born_at
                .or(inherited_attributes.map(|inherited_attributes| inherited_attributes.born_at))
                .unwrap_or(self.at),
            grows_from: inherited_attributes
                .map_or(0, |inherited_attributes| inherited_attributes.grows_from),
            areas: self.known.areas(file.directory),
            ..self.new_attributes(inode, file.given, &file.more)
        }
    }

    fn publish(
        &mut self,
        inode: InodeId,
        file: &NewFile<'_>,
        inherited_attributes: Option<InheritedAttributes>,
    ) -> Prediction {
        self.make(self.file_attributes(inode, file, inherited_attributes));
        self.change(inode).directory = Some(InodeId(file.directory));
        // In these cases, whether the new file is a placeholder depends on the shard's feature level and on
        // the replaced file.
        let is_unsure = file.more.scratch || (file.is_placeholder && inherited_attributes.is_some());
        let is_placeholder = (!is_unsure).then_some(file.is_placeholder);
        self.set(
            file.directory,
            file.name,
            CachedName::Present { target: inode, created_at: self.at, is_placeholder },
        );
        let replaced = inherited_attributes.map(|inherited_attributes| inherited_attributes.replaced);
        match replaced {
            // Saving over a file does not change the timestamps of its directory. Still record the change on
            // the directory, so that a listing waits for it.
            Some(old) => {
                self.change(InodeId(file.directory));
                self.change(old).attributes = None;
            }
            None => self.touch(file.directory),
        }
        self.linked(inode, replaced)
    }

    /// Predicts a hard link. The ids of links cannot be reserved, so both names become unknown until they are
    /// looked up on the shard.
    fn hard_link(&mut self, op: &pb::HardLink) -> Option<Prediction> {
        let inode =
            self.known.name(op.directory, &op.name).plain().filter(|it| it.is_file() && it.0 == op.file)?;
        self.known.attributes(inode)?;
        let is_free = self.known.name(op.new_directory, &op.new_name) == CachedName::Absent;
        let is_near = self.known.areas(op.directory) == self.known.areas(op.new_directory);
        if !is_free || !is_near || op.replace() != pb::Replace::Refuse {
            return None;
        }
        self.set(op.directory, &op.name, CachedName::Unknown);
        self.set(op.new_directory, &op.new_name, CachedName::Unknown);
        self.change(InodeId(op.directory));
        self.touch(op.new_directory);
        self.change(inode).attributes = None;
        Some(Prediction { result: Written::Done(pb::Done {}), inode, unchanged: None })
    }

    /// Turns a predicted hard link into a move. `attributes` are the file's attributes from before the link.
    pub fn link_as_move(&mut self, op: &pb::HardLink, attributes: pb::Attributes) -> Prediction {
        let inode = InodeId(op.file);
        self.change(inode).attributes = Some(attributes);
        self.moved((op.directory, &op.name), (op.new_directory, &op.new_name), inode, None)
    }

    fn mkdir(&mut self, op: &pb::LocalMkdir) -> Option<Prediction> {
        let [name] = &op.names[..] else { return None };
        let more = op.more.clone().unwrap_or_default();
        if !has_only_short_acls(&more.xattrs)
            || more.scratch
            || self.known.name(op.parent, name) != CachedName::Absent
        {
            return None;
        }
        let inode = (self.new_inode)(NewInodeKind::Directory)?;
        let attributes = self.new_attributes(inode, op.attributes.unwrap_or_default(), &more);
        self.make(pb::Attributes {
            parent: Some(op.parent),
            policies: Some(pb::Policies::default()),
            areas: self.known.areas(op.parent),
            ..attributes
        });
        let mut made = CachedDirectory::new(ListingProgress::All, self.sequence);
        made.areas = self.known.areas(op.parent);
        self.known.directories.insert(inode, made);
        self.give(op.parent, name, Some(inode));
        self.touch(op.parent);
        let reply = pb::LocalMkdirReply { inode: inode.0, placing: self.placing.into(), weight: 0 };
        Some(Prediction { result: Written::LocalMkdir(reply), inode, unchanged: None })
    }

    fn unlink(&mut self, op: &mut pb::Unlink) -> Option<Prediction> {
        let is_meant = |target: &InodeId| !target.is_directory() && [0, target.0].contains(&op.expected);
        let inode = self.known.name(op.directory, &op.name).plain().filter(is_meant)?;
        op.expected = inode.0;
        Some(self.remove(op.directory, &op.name, inode))
    }

    fn rmdir(&mut self, op: &pb::LocalRmdir) -> Option<Prediction> {
        let inode = self.known.name(op.parent, &op.name).plain().filter(|target| target.0 == op.target)?;
        // Predict the removal only if the directory's recorded parent matches. The recorded parent differs
        // while the directory is being moved.
        self.known.attributes(inode).filter(|attributes| attributes.parent == Some(op.parent))?;
        // Leave a directory that has policies to the shard, because not every caller may remove such a
        // directory.
        let is_plain = |directory: &&CachedDirectory| directory.policies == pb::Policies::default();
        self.known.directories.get(&inode).filter(is_plain).filter(|directory| directory.is_empty())?;
        self.known.directories.remove(&inode);
        Some(self.remove(op.parent, &op.name, inode))
    }

    fn remove(&mut self, directory: u64, name: &Bytes, inode: InodeId) -> Prediction {
        self.give(directory, name, None);
        self.touch(directory);
        self.change(inode).attributes = None;
        Prediction { result: Written::Done(pb::Done {}), inode, unchanged: None }
    }

    /// Predicts a rename or move. `target` is the inode that the old name must point to, or 0 for any inode.
    fn rename(
        &mut self,
        from: (u64, &Bytes),
        to: (u64, &Bytes),
        target: u64,
        replace: &mut i32,
    ) -> Option<Prediction> {
        let inode = self.known.name(from.0, from.1).plain().filter(|inode| [0, inode.0].contains(&target))?;
        let may_replace =
            pb::Replace::try_from(*replace).ok()? != pb::Replace::Refuse && !inode.is_directory();
        let replaced = match self.known.name(to.0, to.1) {
            CachedName::Absent => None,
            name => Some(name.plain().filter(|old| may_replace && !old.is_directory() && from != to)?),
        };
        match replaced {
            Some(old) => self.change(old).attributes = None,
            None => *replace = pb::Replace::Refuse.into(),
        }
        Some(self.moved(from, to, inode, replaced))
    }

    fn moved(
        &mut self,
        from: (u64, &Bytes),
        to: (u64, &Bytes),
        inode: InodeId,
        replaced: Option<InodeId>,
    ) -> Prediction {
        self.give(from.0, from.1, None);
        self.give(to.0, to.1, Some(inode));
        self.touch(from.0);
        self.touch(to.0);
        self.change(inode).directory = Some(InodeId(to.0));
        let at = self.at;
        self.change(inode).attributes.iter_mut().for_each(|attributes| attributes.changed_at = at);
        let seen =
            pb::Unchanged { moved: inode.0, replaced: replaced.map_or(0, |old| old.0), ..Default::default() };
        Prediction { unchanged: Some(seen), ..self.linked(inode, replaced) }
    }

    fn set_attributes(&mut self, op: &pb::SetAttributes) -> Option<Prediction> {
        let conditions = [&op.remove_xattrs, &op.with_xattrs, &op.without_xattrs];
        let is_plain = has_only_short_acls(&op.set_xattrs) && conditions.iter().all(|names| names.is_empty());
        let inode = InodeId(op.inode);
        let at = self.at;
        let mut xattrs = self.known.attributes(inode).filter(|_| is_plain)?.xattrs.clone();
        // Leave a file with extended attributes other than ACLs (notes) to the shard, which updates those
        // attributes when the file's timestamp changes.
        let has_notes = !inode.is_directory() && xattrs.iter().any(|xattr| !acl::is_acl(&xattr.name));
        // Replacing an existing ACL cannot be queued. If the change were replayed after the lease had ended,
        // its precondition could only require that the ACL is absent (HO-8).
        let replaces_acl = op.set_xattrs.iter().any(|new| xattrs::find(&xattrs, &new.name).is_ok());
        if has_notes || replaces_acl {
            return None;
        }
        xattrs::set(&mut xattrs, &op.set_xattrs).ok()?;
        let attributes = self.change(inode).attributes.as_mut()?;
        attributes.xattrs = xattrs;
        let pb::Attributes { mode, uid, gid, mtime, .. } = *attributes;
        let unchanged = Some(pb::Unchanged { mode, uid, gid, mtime, ..Default::default() });
        attributes.mode = op.mode.map_or(attributes.mode, |mode| mode & PERMISSIONS);
        attributes.uid = op.uid.unwrap_or(attributes.uid);
        attributes.gid = op.gid.unwrap_or(attributes.gid);
        attributes.mtime = op.mtime.unwrap_or(attributes.mtime);
        attributes.atime = op.atime.unwrap_or(attributes.atime);
        attributes.changed_at = at;
        Some(Prediction { result: Written::Done(pb::Done {}), inode, unchanged })
    }

    fn new_attributes(
        &self,
        inode: InodeId,
        given: pb::NewAttributes,
        more: &pb::MoreAttributes,
    ) -> pb::Attributes {
        pb::Attributes {
            inode: inode.0,
            mtime: given.mtime.unwrap_or(self.at),
            atime: more.atime.unwrap_or(self.at),
            mode: given.mode & PERMISSIONS,
            uid: given.uid,
            gid: given.gid,
            xattrs: more.xattrs.clone(),
            created_at: self.at,
            changed_at: self.at,
            ..Default::default()
        }
    }

    fn linked(&self, inode: InodeId, replaced: Option<InodeId>) -> Prediction {
        let reply =
            pb::LinkReply { inode: inode.0, replaced: replaced.map_or(0, |old| old.0), created_at: self.at };
        Prediction { result: Written::Link(reply), inode, unchanged: None }
    }

    fn give(&mut self, directory: u64, name: &Bytes, target: Option<InodeId>) {
        let present =
            |target| CachedName::Present { target, created_at: self.at, is_placeholder: Some(false) };
        let now = target.map_or(CachedName::Absent, present);
        self.set(directory, name, now);
    }

    fn set(&mut self, directory: u64, name: &Bytes, now: CachedName) {
        if let Some(directory) = self.known.directories.get_mut(&InodeId(directory)) {
            directory.names.insert(name.clone(), (now, self.sequence));
        }
    }

    fn make(&mut self, attributes: pb::Attributes) {
        let made = self.sequence;
        let inode = self.change(InodeId(attributes.inode));
        inode.attributes = Some(attributes);
        inode.made = made;
        inode.is_own = true;
    }

    fn touch(&mut self, directory: u64) {
        let at = self.at;
        if let Some(attributes) = &mut self.change(InodeId(directory)).attributes {
            attributes.mtime = at;
            attributes.changed_at = at;
        }
    }

    fn change(&mut self, inode: InodeId) -> &mut CachedInode {
        let known = self.known.inodes.entry(inode).or_default();
        known.changed = self.sequence;
        known.changed_at = self.now;
        known
    }
}

/// Returns whether `xattrs` consists only of short ACLs, sorted by name. ACLs are allowed so that a default
/// ACL does not slow down every creation below it. Other extended attributes may be long, or may have a
/// meaning for the shard.
fn has_only_short_acls(xattrs: &[pb::ExtendedAttribute]) -> bool {
    /// Maximum size of an ACL in a queued change, about 60 entries. The limit is needed because the queue's
    /// size limit counts file contents but not attributes.
    const ACL_BYTES_MAX: usize = 512;
    xattrs.is_sorted_by(|one, next| one.name < next.name)
        && xattrs.iter().all(|xattr| acl::is_acl(&xattr.name) && xattr.value.len() <= ACL_BYTES_MAX)
}

/// Returns the move that is equivalent to `link` followed by an unlink of the old name.
pub(super) fn as_move(link: pb::HardLink) -> Op {
    let pb::HardLink { file: target, directory, name: old_name, new_directory, new_name, replace } = link;
    if directory == new_directory {
        return Op::Rename(pb::Rename { directory, old_name, new_name, replace });
    }
    Op::LocalMove(pb::LocalMove {
        old_directory: directory,
        old_name,
        target,
        new_directory,
        new_name,
        replace,
    })
}
