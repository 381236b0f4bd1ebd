//! Attribute requests: stat(2), chmod(2), chown(2), utimensat(2), and reading symbolic links.

use std::time::Duration;

use eggs_proto::InodeType;

use super::dot_eggs::is_special;
use super::{Decision, Names, Outcome, RequestStep, stale_if_gone};
use crate::attributes::{Changes, without_setid};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, Question, Reply};

impl Names {
    pub(super) fn attributes(&mut self, id: NodeId) -> Decision {
        self.follow_written(id);
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        let is_known_here = is_special(node.inode()) || node.written.is_some();
        // Reuse unexpired attributes, because the kernel asks again for ones that it has just received: to
        // get the birth time, and after each read.
        let known_for = node.known_until.saturating_sub(self.now);
        if (!is_known_here && known_for.is_zero()) || self.nodes.must_recount(node) {
            return Ok(RequestStep::Ask(Call::Stat { view: node.view, inode: node.inode() }));
        }
        let believed = if is_known_here { self.ttl_for(node.view) } else { known_for };
        Ok(RequestStep::Reply(Reply::Attributes(self.show(id, node.attributes, believed))))
    }

    /// Stores attributes fetched from the cluster. Returns false if they may predate a change made through
    /// this mount, or if the node now represents another version.
    pub(super) fn learn(&mut self, id: NodeId, question: &Question, answer: Outcome) -> Result<bool, Errno> {
        let found = match answer {
            Ok(Answer::Found(found)) => found,
            Ok(_) => return Err(Errno::IO),
            // The inode was purged, or was a placeholder. An open file keeps its cached attributes. An empty
            // file keeps them too, because otherwise its open could not be retried (`lock_files`). For other
            // files, the kernel looks the path up again.
            Err(Errno::NOENT)
                if self.nodes.get(id).is_some_and(|node| {
                    (node.handles > 0 || node.attributes.size == 0) && node.attributes.is_file()
                }) =>
            {
                return Ok(false);
            }
            Err(errno) => return Err(stale_if_gone(errno)),
        };
        let view = self.nodes.get(id).ok_or(Errno::STALE)?.view;
        let until = self.now + self.ttl_for(view);
        let node = self.nodes.get_mut(id).ok_or(Errno::STALE)?;
        Ok(node.inode() == found.attributes.inode && node.learn(found, question.asked, until))
    }

    pub(super) fn have_attributes(&mut self, id: NodeId, question: &Question, answer: Outcome) -> Decision {
        let is_new = self.learn(id, question, answer)?;
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        let believed = if is_new { self.ttl_for(node.view) } else { Duration::ZERO };
        Ok(RequestStep::Reply(Reply::Attributes(self.show(id, node.attributes, believed))))
    }

    pub(super) fn set_attributes(&mut self, id: NodeId, changes: Changes) -> Decision {
        let inode = self.to_change(id)?;
        // An owner that is forced by mount options cannot be changed, as on a FAT file system. A single-user
        // mount stores the change without showing it, because `rsync -a` fails if it cannot give a file
        // another of the user's groups.
        let is_other = |shown: Option<u32>, given: Option<u32>| {
            given.is_some_and(|given| shown.is_some_and(|shown| shown != given))
        };
        let is_hidden = is_other(self.settings.uid, changes.uid) || is_other(self.settings.gid, changes.gid);
        if is_hidden && self.settings.owner.is_none() {
            return Err(Errno::PERM);
        }
        let before = self.nodes.get(id).ok_or(Errno::STALE)?.attributes;
        let removes_setid = changes.removes_setid && before.is_file();
        let mode = Some(without_setid(before.mode)).filter(|mode| removes_setid && *mode != before.mode);
        let changes = Changes {
            mode: changes.mode.or(mode),
            uid: changes.uid.filter(|&uid| self.settings.uid != Some(uid)),
            gid: changes.gid.filter(|&gid| self.settings.gid != Some(gid)),
            removes_setid: false,
            ..changes
        };
        if changes == Changes::default() {
            return self.attributes(id);
        }
        Ok(RequestStep::Ask(Call::SetAttributes { inode, changes }))
    }

    pub(super) fn have_set_attributes(
        &mut self,
        id: NodeId,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let Call::SetAttributes { inode, changes } = &question.call else {
            return self.have_attributes(id, question, answer);
        };
        // ENOENT means that another host has replaced the file's placeholder. The kernel looks the path up
        // again.
        let Answer::Done(done_at) = answer.map_err(stale_if_gone)? else { return Err(Errno::IO) };
        self.changes += 1;
        let node = self.nodes.get_mut(id).ok_or(Errno::STALE)?;
        if node.inode() != *inode {
            // Repeat the change on the node's version, which differs. Either the file was saved in the
            // meantime with the old attributes, or programs have the previous version open and see its
            // attributes.
            return Ok(RequestStep::Ask(Call::SetAttributes { inode: node.inode(), changes: *changes }));
        }
        // If the file is being written, its writer task has already reported the change.
        if node.written.is_none() {
            changes.apply(&mut node.attributes, done_at);
            // Only the cluster knows the exact change time, so the next stat must ask it.
            (node.changed, node.known_until) = (self.changes, Duration::ZERO);
        }
        let attributes = node.attributes;
        Ok(RequestStep::Reply(Reply::Attributes(self.show(id, attributes, Duration::ZERO))))
    }

    pub(super) fn read_link(&mut self, id: NodeId) -> Decision {
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        match node.attributes.kind {
            InodeType::Symlink => Ok(RequestStep::Ask(Call::ReadLink { inode: node.inode() })),
            InodeType::File | InodeType::Directory => Err(Errno::INVAL),
        }
    }
}
