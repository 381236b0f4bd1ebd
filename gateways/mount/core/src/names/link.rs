//! Hard links: link(2), and files that have several names.
//!
//! The node of a hard-linked file is recorded under the file's name in its hidden directory (anchor; ADR
//! 0044), whichever name it was found by. All names therefore share one node, and opens and writes continue
//! when a name is removed. An open does not say which name was used, so the kernel must not cache these
//! names.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{InodeId, Time};

use super::nodes::KernelNode;
use super::{Decision, Names, Outcome, RequestStep, stale_if_gone};
use crate::attributes::{InodeInfo, Links, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, Entry, NameInDir, Notice, Output, Question, Renaming, Reply, Shown};

impl Names {
    pub(super) fn link(&mut self, id: NodeId, parent: NodeId, name: &Bytes) -> Decision {
        let to = self.place_to_change(parent, name)?;
        // Return EXDEV for historical files, so that programs fall back to copying, as they do across file
        // systems.
        let version =
            self.to_change(id).map_err(|errno| if errno == Errno::ROFS { Errno::XDEV } else { errno })?;
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        let from = self.anchored(id).or_else(|| node.place.clone());
        let from = from.ok_or(if node.removed { Errno::NOENT } else { Errno::STALE })?;
        Ok(RequestStep::Ask(Call::Link { node: id, from, known: (version, node.attributes.identity), to }))
    }

    pub(super) fn have_linked(&mut self, parent: NodeId, question: &Question, answer: Outcome) -> Decision {
        let Call::Link { node, from, to, .. } = &question.call else { return Err(Errno::IO) };
        let (found, at) = match answer.map_err(stale_if_gone)? {
            Answer::Linked(found, at) => (found, at),
            Answer::Changed(at) => return self.have_linked_plain_file(*node, (parent, from, to), at),
            _ => return Err(Errno::IO),
        };
        self.move_to_anchor(*node, found.attributes.links.ok_or(Errno::IO)?);
        let entry = self.seen((View::Now, to.clone()), found, question.asked);
        self.has_changed(parent, to, at);
        if !from.directory.is_anchor() {
            self.changed_names.note(self.changes, from.clone());
        }
        self.nodes.recount(self.changes);
        Ok(RequestStep::Reply(Reply::Entry(entry)))
    }

    /// Completes the first hard link of a closed file. The node keeps its recorded location, as if another
    /// host had made the link. The kernel caches nothing of the reply, so the next request finds the file's
    /// hidden directory (anchor), or a plain file if the old name is gone by then.
    fn have_linked_plain_file(
        &mut self,
        id: NodeId,
        (parent, from, to): (NodeId, &NameInDir, &NameInDir),
        at: Option<Time>,
    ) -> Decision {
        self.has_changed(parent, to, at);
        self.changed_names.note(self.changes, from.clone());
        self.nodes.recount(self.changes);
        self.nodes.outdate(id);
        let node = self.nodes.get_mut(id).ok_or(Errno::STALE)?;
        node.changed = self.changes;
        node.linked = Some(self.changes);
        node.attributes.changed_at = at.unwrap_or(node.attributes.changed_at);
        let attributes = node.attributes;
        self.nodes.count_lookup(id);
        let shown = Shown { links: 2, ..self.show(id, attributes, Duration::ZERO) };
        Ok(RequestStep::Reply(Reply::Entry(Entry { shown, believed: Duration::ZERO })))
    }

    /// Returns whether the node is a regular file without hard links that no program has open.
    pub fn is_closed_plain_file(&self, id: NodeId) -> bool {
        let is_plain = |node: &KernelNode| {
            node.attributes.is_file() && node.attributes.links.is_none() && node.linked.is_none()
        };
        self.nodes.get(id).is_some_and(is_plain) && !self.is_open_in_kernel(id)
    }

    /// Returns whether a program opened the file while it was being linked, and the cluster has not been
    /// asked about the file since.
    pub fn is_open_with_unseen_link(&self, id: NodeId) -> bool {
        self.nodes.get(id).is_some_and(|node| node.linked.is_some()) && self.is_open_in_kernel(id)
    }

    /// Returns whether the kernel has the file open. The node's handle count is not enough: it includes a
    /// closed handle until the handle's release is done, which may be after the program's next call.
    fn is_open_in_kernel(&self, id: NodeId) -> bool {
        self.nodes.get(id).is_some_and(|node| node.handles > 0) && self.open_files().any(|open| open == id)
    }

    /// Like [`Names::seen`], for one of the names of a file with hard links.
    pub(super) fn seen_link(
        &mut self,
        (view, name): (View, NameInDir),
        (found, links): (InodeInfo, Links),
        asked: u64,
    ) -> Entry {
        let is_it = |id: &NodeId| {
            self.nodes.get(*id).is_some_and(|node| node.attributes.identity == found.attributes.identity)
        };
        if let Some(id) =
            self.nodes.at(view, &name).filter(is_it).or(self.nodes.of_inode(view, found.attributes.inode))
        {
            self.move_to_anchor(id, links);
        }
        // If another file's node is recorded under this name, that record is outdated.
        if let Some(other) = self.nodes.at(view, &name).filter(|_| self.is_as_asked(view, &name, asked)) {
            self.nodes.put(other, None);
        }
        let mut entry = self.seen((view, links.place()), found, asked);
        self.nodes.add_link(entry.shown.node, name);
        entry.shown.links = entry.shown.links.max(1);
        Entry { believed: if view == View::Now { Duration::ZERO } else { entry.believed }, ..entry }
    }

    /// Records a node under its file's hidden directory (anchor), because the file has gained its first hard
    /// link since the node was found.
    pub fn move_to_anchor(&mut self, id: NodeId, links: Links) {
        let Some(node) = self.nodes.get_mut(id) else { return };
        let Some(name) = node.place.clone().filter(|place| !place.directory.is_anchor()) else { return };
        node.attributes.links = Some(links);
        let view = node.view;
        self.nodes.put(id, Some(links.place()));
        self.nodes.add_link(id, name.clone());
        for open in self.opened.values_mut().filter(|open| open.node == id) {
            open.link = Some(name.clone());
        }
        let parent = self.nodes.of_inode(view, name.directory);
        self.outputs.extend(parent.map(|parent| Output::Notice(Notice::Forget { parent, name: name.name })));
    }

    /// Updates the recorded hard links after a rename, for whichever of the two names are hard links.
    pub(super) fn rename_links(&mut self, from: &NameInDir, to: &NameInDir, how: Renaming) {
        let moved = self.nodes.take_link(from);
        let other = self.nodes.take_link(to);
        for (id, old, new) in [(moved, from, to), (other.filter(|_| how == Renaming::Exchange), to, from)] {
            let Some(id) = id else { continue };
            self.nodes.add_link(id, new.clone());
            for open in
                self.opened.values_mut().filter(|open| open.node == id && open.link.as_ref() == Some(old))
            {
                open.link = Some(new.clone());
            }
        }
    }

    /// Returns the file's version if it has no hard links, as far as this mount knows.
    pub fn unlinked_version(&self, id: NodeId) -> Option<InodeId> {
        Some(self.nodes.get(id).filter(|node| node.attributes.links.is_none())?.inode())
    }

    /// Returns the name under which the versions of a file with hard links are published.
    pub fn anchored(&self, id: NodeId) -> Option<NameInDir> {
        self.nodes.get(id)?.attributes.links.map(Links::place)
    }
}
