//! Opening files, and closing them.
//!
//! Every open asks the cluster what the name leads to now, since another host may have closed a new version a
//! moment ago. The kernel has already decided on a node, though, and believes to know its size. So an open
//! that meets a new version is refused with ESTALE. Then the kernel looks the path up once more, learns of
//! the new size, and opens what it gets: the same node if that can stand for the new version, or another one,
//! because a program still reads the version before, or because the name has another file. It does so only
//! once. So that this second open succeeds even while the file is saved over again and again, the same thread
//! may take the version which that look-up found.

use std::time::Duration;

use eggs_proto::InodeType;

use super::{Decision, Names, Next, OpenFile, Outcome};
use crate::attributes::View;
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, HandleId, NameInDir, Opened, Opening, Output, Question, Reply, Request};

/// How soon after the first open the second one must come. The kernel sends it at once, but a busy machine
/// takes its time. Later it is one of its own, and must get the newest version.
const TRIES_AGAIN_FOR: Duration = Duration::from_secs(10);
/// Of more threads that were refused, the others are not remembered: they may be refused once more.
const REFUSED_MAX: usize = 1024;

/// The last open of a thread was refused.
#[derive(Debug)]
pub(super) struct Refused {
    /// `None`: not because the name had another version.
    place: Option<NameInDir>,
    at: Duration,
}

impl Names {
    pub(super) fn open(&mut self, id: NodeId, how: Opening) -> Decision {
        self.refuse_lost_name(id, how.thread)?;
        if how.changes() {
            self.to_change(id)?;
            self.open_unexpected(how.thread);
            return self.open_empty_again(id, how).unwrap_or_else(|| self.ask_for_newest(id));
        }
        let Some(handle) = self.open_expected(id, how.thread) else { return self.ask_for_newest(id) };
        self.refused.remove(&how.thread);
        self.begin_open(id, handle, false);
        Ok(Next::Reply(Reply::Opened(self.opened(id, handle, false))))
    }

    /// The kernel may have come to a file by a name that its writer has lost, and what is written to it would
    /// not be stored. ESTALE makes the kernel look again. If it comes back to this file, the program has
    /// opened /proc/PID/fd/N.
    pub(super) fn refuse_lost_name(&mut self, id: NodeId, thread: u32) -> Result<(), Errno> {
        let Some(node) = self.nodes.get(id) else { return Ok(()) };
        // The kernel counts from when it gets a reply.
        let is_believed = node.named_at.is_some_and(|at| self.now < at + 2 * self.settings.believed);
        if node.has_lost_name && node.name().is_none() && is_believed && self.refused_at(thread).is_none() {
            self.note_refusal(thread, None);
            return Err(Errno::STALE);
        }
        Ok(())
    }

    /// Asks what the name of a file leads to, to open it.
    pub(super) fn ask_for_newest(&mut self, id: NodeId) -> Decision {
        let handle = self.next_handle();
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        match node.attributes.kind {
            InodeType::File => {}
            InodeType::Directory => return Err(Errno::ISDIR),
            InodeType::Symlink => return Err(Errno::LOOP),
        }
        // Elsewhere than now, a name leads to one version for ever.
        let place = node.place.clone().filter(|_| node.view == View::Now);
        Ok(Next::Ask(Call::Open { view: node.view, place, inode: node.inode(), handle }))
    }

    pub(super) fn have_opened(
        &mut self,
        id: NodeId,
        how: Opening,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        if let Call::Write { handle, .. } = &question.call {
            return Ok(Next::Reply(Reply::Opened(self.have_opened_for_writing(*handle, answer)?)));
        }
        self.open_newest(id, how, question, answer)
    }

    /// Opens a node that stands for what its name leads to, and goes on with the open or truncation that has
    /// asked for it.
    fn open_for(&mut self, request: &Request, id: NodeId, handle: HandleId, how: Opening) -> Decision {
        self.begin_open(id, handle, how.changes());
        if !how.changes() {
            return Ok(Next::Reply(Reply::Opened(self.opened(id, handle, false))));
        }
        let file = self.nodes.writable(id).ok_or(Errno::STALE)?;
        Ok(Next::Ask(match *request {
            Request::Truncate { size, thread, .. } => Call::Truncate { file, handle, size, thread },
            _ => Call::Write { file, handle, how, is_new: false },
        }))
    }

    /// Opens a node if it stands for what its name leads to.
    pub(super) fn open_newest(
        &mut self,
        id: NodeId,
        how: Opening,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let (place, handle) = match &question.call {
            Call::Open { place, handle, .. } => (place, *handle),
            // The file has moved on, if it could.
            Call::Follow { place, handle, .. } => {
                return self.does_not_fit(id, place.as_ref(), *handle, how);
            }
            _ => return Err(Errno::IO),
        };
        let found = match answer {
            Ok(Answer::Found(found)) => found,
            Ok(_) => return Err(Errno::IO),
            // Its inode was a placeholder that has lost the name. The task of the file has all of it.
            Err(Errno::NOENT)
                if place.is_none() && self.nodes.get(id).is_some_and(|node| node.written.is_some()) =>
            {
                return self.open_for(&question.request, id, handle, how);
            }
            // Nothing has the name, or something that is no file.
            Err(Errno::NOENT | Errno::ISDIR | Errno::NOTDIR | Errno::LOOP) => {
                return self.does_not_fit(id, place.as_ref(), handle, how);
            }
            Err(errno) => return Err(errno),
        };
        let Some(node) = self.nodes.get(id) else {
            // Its program was killed, and the kernel has let go of the file.
            self.outputs.push(Output::Close(handle));
            return Err(Errno::STALE);
        };
        let is_same = node.inode() == found.attributes.inode;
        // The cluster may not have heard yet of what was published here.
        let is_older = node.is_written_as(&found.attributes) && question.asked < node.changed;
        if !is_same && !is_older && node.is_written_as(&found.attributes) {
            let (node, from, place) = (id, node.inode(), place.clone());
            return Ok(Next::Ask(Call::Follow { node, from, to: found, place, handle }));
        }
        if !is_same && !is_older && place.is_none() && node.following.is_some() {
            // The node has followed its file meanwhile.
            let view = node.view;
            let inode = node.inode();
            self.outputs.push(Output::Close(handle));
            return Ok(Next::Ask(Call::Open { view, place: None, inode, handle: self.next_handle() }));
        }
        let must_look = place.is_some() && (node.place.is_none() || node.has_news);
        if (!is_same && !is_older) || must_look {
            if let Some(node) = self.nodes.get_mut(id) {
                // The kernel looks again if it can. A program that opens /proc/PID/fd/N has no path to look
                // up.
                node.has_news = false;
            }
            return self.does_not_fit(id, place.as_ref(), handle, how);
        }
        let until = self.now + self.settings.believed;
        if let Some(links) = found.attributes.links {
            self.move_to_anchor(id, links);
        }
        // In other views attributes are of another time than the version's own.
        if let Some(node) = self.nodes.get_mut(id).filter(|node| node.view == View::Now) {
            node.learn(found, question.asked, until);
        }
        self.refused.remove(&how.thread);
        self.open_for(&question.request, id, handle, how)
    }

    pub(super) fn begin_open(&mut self, id: NodeId, handle: HandleId, writes: bool) {
        self.nodes.open(id);
        let link = self.anchored(id).and_then(|_| self.nodes.get(id)?.name().cloned());
        self.opened.insert(handle, OpenFile { node: id, writes, link });
        let Some(node) = self.nodes.get_mut(id) else { return };
        let following = node.following.get_or_insert_default();
        following.last_opened = Some(handle);
        if writes {
            node.written = node.written.or(Some(handle));
        } else {
            following.readers.insert(handle);
        }
    }

    /// What the kernel is told of a file that is open now.
    pub(super) fn opened(&mut self, id: NodeId, handle: HandleId, flushes: bool) -> Opened {
        let keep_pages = self.nodes.get_mut(id).is_some_and(|node| {
            let version = node.inode();
            node.pages.replace(version) == Some(version)
        });
        Opened { handle, keep_pages, flushes: flushes || self.locked.is_on }
    }

    /// The name leads to something that the node cannot stand for, to nothing, or to a file whose size the
    /// kernel does not know.
    fn does_not_fit(
        &mut self,
        id: NodeId,
        asked: Option<&NameInDir>,
        handle: HandleId,
        how: Opening,
    ) -> Decision {
        self.outputs.push(Output::Close(handle));
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        let view = node.view;
        let inode = node.inode();
        let Some(asked) = asked else { return Err(Errno::STALE) };
        let is_second = self.is_opened_again(how.thread, asked);
        self.refused.remove(&how.thread);
        let place = match node.place.clone() {
            Some(_) if is_second => None,
            Some(place) if place == *asked => {
                self.nearby.forget(place.directory);
                self.note_refusal(how.thread, Some(place));
                return Err(Errno::STALE);
            }
            // It was renamed here meanwhile.
            Some(place) => Some(place),
            // It was removed while it was opened, as if the open had come first. What is written to it would
            // be lost.
            None if how.changes() => return Err(Errno::STALE),
            None => None,
        };
        let handle = self.next_handle();
        Ok(Next::Ask(Call::Open { view, place, inode, handle }))
    }

    /// When an open of the thread was refused, if the kernel may be repeating it.
    pub(super) fn refused_at(&self, thread: u32) -> Option<Duration> {
        self.refused.get(&thread).map(|refused| refused.at).filter(|at| self.now < *at + TRIES_AGAIN_FOR)
    }

    pub(super) fn note_refusal(&mut self, thread: u32, place: Option<NameInDir>) {
        if self.refused.len() >= REFUSED_MAX {
            self.refused.retain(|_, refused| self.now < refused.at + TRIES_AGAIN_FOR);
        }
        if self.refused.len() < REFUSED_MAX {
            self.refused.insert(thread, Refused { place, at: self.now });
        }
    }

    /// Whether the kernel repeats an open of this name that was refused.
    fn is_opened_again(&self, thread: u32, place: &NameInDir) -> bool {
        self.refused.get(&thread).is_some_and(|before| {
            before.place.as_ref() == Some(place) && self.now < before.at + TRIES_AGAIN_FOR
        })
    }

    /// The files that programs have open. A file may come more than once.
    pub fn open_files(&self) -> impl Iterator<Item = NodeId> {
        self.opened.values().map(|open| open.node)
    }

    /// The kernel does not know this handle any more.
    pub(super) fn let_go(&mut self, handle: HandleId) {
        match self.opened.remove(&handle) {
            Some(OpenFile { node, writes: true, .. }) => self.outputs.push(Output::Release { node, handle }),
            Some(OpenFile { node, writes: false, .. }) => {
                if let Some(following) = self.nodes.get_mut(node).and_then(|node| node.following.as_mut()) {
                    following.readers.remove(&handle);
                }
                self.outputs.push(Output::Close(handle));
                self.close_node(node);
            }
            None => {}
        }
        if let Some(listing) = self.listings.remove(&handle) {
            self.nodes.close(listing.node);
        }
    }

    /// One handle less needs the node.
    pub(super) fn close_node(&mut self, node: NodeId) {
        if let Some(first) = self.nodes.close(node) {
            self.outputs.push(Output::Ended { node, first });
        }
    }
}
