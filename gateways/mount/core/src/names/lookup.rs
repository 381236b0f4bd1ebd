//! Lookups: resolving names to nodes.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::InodeId;

use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::{InodeInfo, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{
    Answer, Call, Entry, HandleId, NameInDir, Notice, Output, Question, Reply, Request, Shown,
};

impl Names {
    pub(super) fn lookup(&mut self, parent: NodeId, name: &Bytes, thread: u32) -> Decision {
        let (view, directory) = self.directory(parent)?;
        if let Some(step) = self.lookup_special(directory, name, thread) {
            return step;
        }
        let place = NameInDir { directory, name: name.clone() };
        // Combine the lookup with an open only in the current view. In other views, the kernel caches names.
        let open = if view == View::Now { self.expect_open(thread, &place) } else { None };
        Ok(RequestStep::Ask(Call::Lookup { view, place, open }))
    }

    /// Returns the view and the inode of a directory node.
    pub(super) fn directory(&self, node: NodeId) -> Result<(View, InodeId), Errno> {
        let node = self.nodes.get(node).ok_or(Errno::STALE)?;
        if node.attributes.is_directory() { Ok((node.view, node.inode())) } else { Err(Errno::NOTDIR) }
    }

    pub(super) fn looked_up(&mut self, question: &Question, answer: Outcome) -> Decision {
        let Request::Lookup { thread, .. } = &question.request else { return Err(Errno::IO) };
        match &question.call {
            Call::Lookup { view, place, open } => {
                let open = open.filter(|_| matches!(answer, Ok(Answer::Opened(_))));
                self.have_looked_up((*view, place), (*thread, open), question.asked, answer)
            }
            call @ Call::IsRenaming { .. } => self.have_seen_thread(call, &answer),
            call => {
                let Answer::Root(past, time) = answer? else { return Err(Errno::IO) };
                self.have_past(call, *thread, (past, time))
            }
        }
    }

    /// Handles the result of a lookup. `open` is the handle under which the lookup has also opened the file.
    fn have_looked_up(
        &mut self,
        (view, place): (View, &NameInDir),
        (thread, open): (u32, Option<HandleId>),
        asked: u64,
        answer: Outcome,
    ) -> Decision {
        self.walk.forget(place.directory);
        if answer.is_err() {
            self.moved.have_passed(thread);
        }
        match answer {
            Ok(Answer::Found(found) | Answer::Opened(found)) => {
                let version = found.attributes.inode;
                let is_file = found.attributes.is_file();
                let is_moved = view == View::Now && self.may_fool_rename(thread, place, &found.attributes);
                let mut entry = self.seen((view, place.clone()), found, asked);
                match open {
                    Some(_) => entry.believed = Duration::ZERO,
                    None => self.believe(&entry),
                }
                if is_file {
                    let open = open.map(|handle| (version, handle));
                    self.have_found_file(thread, place, entry.shown.node, open);
                }
                Ok(if is_moved {
                    RequestStep::Ask(Call::IsRenaming { thread, entry })
                } else {
                    RequestStep::Reply(Reply::Entry(entry))
                })
            }
            Ok(_) => Err(Errno::IO),
            Err(Errno::NOENT) => Ok(match self.stand_in(view, place, asked) {
                Some(special) => special,
                None => RequestStep::Reply(Reply::Missing(self.missing(view, place, asked))),
            }),
            Err(errno) => Err(errno),
        }
    }

    /// Records that a name does not exist. Returns how long the kernel may cache that.
    fn missing(&mut self, view: View, place: &NameInDir, asked: u64) -> Duration {
        if !self.is_as_asked(view, place, asked) {
            return Duration::ZERO;
        }
        if let Some(node) = self.nodes.at(view, place) {
            self.nodes.put(node, None);
        }
        match view {
            View::At(_) => self.ttl_for(view),
            // Do not let the kernel cache a missing name: another host may create and close a file of this
            // name now, and the next open must find it.
            View::Now | View::Dead => Duration::ZERO,
        }
    }

    /// Returns whether a name was not changed through this mount since the request to the cluster was sent,
    /// when the change counter was `asked`.
    pub(super) fn is_as_asked(&self, view: View, place: &NameInDir, asked: u64) -> bool {
        view != View::Now || self.changed_names.is_as_asked(place, asked)
    }

    /// Builds the entry that is sent to the kernel for a name. This counts as a lookup.
    pub(super) fn entry(&mut self, place: (View, NameInDir), found: InodeInfo, asked: u64) -> Entry {
        let open = self.may_have_grown(&place.1, &found.attributes).filter(|_| place.0 == View::Now);
        if let Some(node) = open.and_then(|id| self.nodes.get(id)) {
            // Only a lookup can find out whether the open file should follow the new version, so force the
            // kernel to send one.
            let open = InodeInfo { attributes: node.attributes, xattrs: node.xattrs.clone() };
            let shown = self.seen(place, open, asked).shown;
            self.nodes.outdate(shown.node);
            return Entry { shown: Shown { believed: Duration::ZERO, ..shown }, believed: Duration::ZERO };
        }
        let entry = self.seen(place, found, asked);
        self.believe(&entry);
        entry
    }

    /// Records that the kernel may have the node's name cached from now on.
    pub(super) fn believe(&mut self, entry: &Entry) {
        if let Some(node) = self.nodes.get_mut(entry.shown.node) {
            node.named_at = Some(self.now);
            self.nodes.named.insert(entry.shown.node);
        }
    }

    /// Records what was found under a name, and returns its entry.
    pub(super) fn seen(&mut self, (view, place): (View, NameInDir), found: InodeInfo, asked: u64) -> Entry {
        if let Some(links) = found.attributes.links.filter(|_| !place.directory.is_anchor()) {
            return self.seen_link((view, place), (found, links), asked);
        }
        let believed = if asked < self.locked.granted { Duration::ZERO } else { self.ttl_for(view) };
        let is_removed = self.nodes.is_removed_since(view, found.attributes.inode, asked);
        let name_is_new = self.is_as_asked(view, &place, asked) && !is_removed;
        let found_in = place.directory;
        let (place, outdated) = if name_is_new { (Some(place), None) } else { (None, Some(place)) };
        let seen = self.nodes.found(view, place, found, asked, self.now + believed);
        if let Some(place) = outdated {
            self.nodes.was_at(seen.id, place);
        }
        self.outputs.extend(self.nodes.too_many().into_iter().map(Output::Notice));
        // A directory has only one name, so the kernel normally moves its cached entry by itself. But during
        // the lookup for a rename, the kernel cannot move a directory away from another parent: the rename
        // fails with ESTALE and is retried once. Invalidating the old name lets that retry succeed even if
        // the rename is not recognised (`moved`), unless a program is in the directory.
        let is_moved_by_kernel = |former: &NameInDir| view != View::Now || former.directory == found_in;
        let former =
            seen.former.filter(|former| !seen.attributes.is_directory() || !is_moved_by_kernel(former));
        if let Some(NameInDir { directory, name }) = former
            && let Some(parent) = self.nodes.of_inode(view, directory)
        {
            self.outputs.push(Output::Notice(Notice::Forget { parent, name }));
        }
        let if_new = |is_new| if is_new { believed } else { Duration::ZERO };
        Entry {
            shown: self.show(seen.id, seen.attributes, if_new(seen.is_new)),
            believed: if_new(name_is_new),
        }
    }
}
