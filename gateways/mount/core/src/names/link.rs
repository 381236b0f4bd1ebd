//! Hard links: link(2), and files that have several names.
//!
//! The place of such a file's node is its name in the anchor (ADR 0044), by whichever name it was found. So all names have one node, and
//! opens and writes go on when a name is removed. An open does not say by which name it came, so the kernel may not believe these names.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::InodeId;

use super::{Decision, Names, Next, Outcome, stale_if_gone};
use crate::attributes::{InodeInfo, Links, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, Entry, NameInDir, Notice, Output, Question, Renaming, Reply};

impl Names {
    pub(super) fn link(&mut self, id: NodeId, parent: NodeId, name: &Bytes) -> Decision {
        let to = self.place_to_change(parent, name)?;
        // Programs copy what is on another file system, and so they do with the past.
        let version =
            self.to_change(id).map_err(|errno| if errno == Errno::ROFS { Errno::XDEV } else { errno })?;
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        let from = self.anchored(id).or_else(|| node.place.clone());
        let from = from.ok_or(if node.removed { Errno::NOENT } else { Errno::STALE })?;
        Ok(Next::Ask(Call::Link { node: id, from, known: (version, node.attributes.identity), to }))
    }

    pub(super) fn have_linked(&mut self, parent: NodeId, question: &Question, answer: Outcome) -> Decision {
        let Call::Link { node, from, to, .. } = &question.call else { return Err(Errno::IO) };
        let Answer::Linked(found, at) = answer.map_err(stale_if_gone)? else { return Err(Errno::IO) };
        self.move_to_anchor(*node, found.attributes.links.ok_or(Errno::IO)?);
        let entry = self.seen((View::Now, to.clone()), found, question.asked, self.now);
        self.has_changed(parent, to, at);
        if !from.directory.is_anchor() {
            self.changed_names.note(self.changes, from.clone());
        }
        self.nodes.recount(self.changes);
        Ok(Next::Reply(Reply::Entry(entry)))
    }

    /// As [`Names::seen`], for one of the names of a file with hard links.
    pub(super) fn seen_link(
        &mut self,
        (view, name): (View, NameInDir),
        (found, links): (InodeInfo, Links),
        asked: u64,
        learned_at: Duration,
    ) -> Entry {
        let is_it = |id: &NodeId| {
            self.nodes.get(*id).is_some_and(|node| node.attributes.identity == found.attributes.identity)
        };
        if let Some(id) =
            self.nodes.at(view, &name).filter(is_it).or(self.nodes.of_inode(view, found.attributes.inode))
        {
            self.move_to_anchor(id, links);
        }
        // Another file may have had the name.
        if let Some(other) = self.nodes.at(view, &name).filter(|_| self.is_as_asked(view, &name, asked)) {
            self.nodes.put(other, None);
        }
        let mut entry = self.seen((view, links.place()), found, asked, learned_at);
        self.nodes.add_link(entry.shown.node, name);
        entry.shown.links = entry.shown.links.max(1);
        Entry { believed: if view == View::Now { Duration::ZERO } else { entry.believed }, ..entry }
    }

    /// A file has got its first link since its node was found.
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

    /// Of two names that were renamed, takes along those that are hard links.
    pub(super) fn rename_links(&mut self, from: &NameInDir, to: &NameInDir, how: Renaming) {
        let (moved, other) = (self.nodes.take_link(from), self.nodes.take_link(to));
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

    /// The version of a file that has no hard links, as far as is known here.
    pub fn unlinked_version(&self, id: NodeId) -> Option<InodeId> {
        Some(self.nodes.get(id).filter(|node| node.attributes.links.is_none())?.inode())
    }

    /// Where the versions of a file with hard links are published.
    pub fn anchored(&self, id: NodeId) -> Option<NameInDir> {
        self.nodes.get(id)?.attributes.links.map(Links::place)
    }
}
