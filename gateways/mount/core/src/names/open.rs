//! Opening and closing files.
//!
//! Every open asks the cluster what the name points to now, since another host may have closed a new version
//! a moment ago. However, the kernel has already chosen a node and has cached its size. An open that finds a
//! new version is therefore refused with ESTALE. The kernel then looks the path up again, learns the new
//! size, and opens the node that it gets. That is the same node if it can move to the new version, or a
//! different one if a program still reads the previous version or the name now points to another file. The
//! kernel retries only once. To make the retry succeed even while the file is overwritten repeatedly, the
//! same thread may use the version that its second lookup found.

use std::time::Duration;

use eggs_proto::InodeType;

use super::{Decision, Names, OpenFileEntry, Outcome, RequestStep};
use crate::attributes::View;
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, HandleId, NameInDir, Opened, Opening, Output, Question, Reply, Request};

/// How soon after the first open the retry must arrive. The kernel sends it immediately, but a busy machine
/// can be slow. A later open counts as a new one, and must get the newest version.
const OPEN_RETRY_WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of refused threads that are remembered. Additional threads may be refused a second time.
const REFUSED_MAX: usize = 1024;

/// Record of a thread whose last open was refused.
#[derive(Debug)]
pub(super) struct RefusedOpen {
    /// The name that was being opened, if it is known.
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
        Ok(RequestStep::Reply(Reply::Opened(self.opened(id, handle, false))))
    }

    /// Refuses an open that may have reached a file through a name that the file lost while it was being
    /// written, because data written to it would not be stored. ESTALE makes the kernel repeat the lookup. If
    /// the kernel then opens the same file again, the program has opened `/proc/PID/fd/N`.
    pub(super) fn refuse_lost_name(&mut self, id: NodeId, thread: u32) -> Result<(), Errno> {
        let Some(node) = self.nodes.get(id) else { return Ok(()) };
        // Allow twice the timeout, because the kernel's cache timeout starts only when it receives the reply.
        let is_believed = node.named_at.is_some_and(|at| self.now < at + 2 * self.settings.believed);
        if node.has_lost_name && node.name().is_none() && is_believed && self.refused_at(thread).is_none() {
            self.note_refusal(thread, node.last_place.as_deref().cloned());
            return Err(Errno::STALE);
        }
        Ok(())
    }

    /// Asks the cluster what a file's name points to, in order to open it.
    pub(super) fn ask_for_newest(&mut self, id: NodeId) -> Decision {
        let handle = self.next_handle();
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        match node.attributes.kind {
            InodeType::File => {}
            InodeType::Directory => return Err(Errno::ISDIR),
            InodeType::Symlink => return Err(Errno::LOOP),
        }
        // Outside the current view, a name always points to the same version.
        let place = node.place.clone().filter(|_| node.view == View::Now);
        Ok(RequestStep::Ask(Call::Open { view: node.view, place, inode: node.inode(), handle }))
    }

    pub(super) fn have_opened(
        &mut self,
        id: NodeId,
        how: Opening,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        if let Call::Write { handle, .. } = &question.call {
            return Ok(RequestStep::Reply(Reply::Opened(self.have_opened_for_writing(*handle, answer)?)));
        }
        self.open_newest(id, how, question, answer)
    }

    /// Opens a node that matches what its name points to, and continues the open or truncation that requested
    /// it.
    fn open_for(&mut self, request: &Request, id: NodeId, handle: HandleId, how: Opening) -> Decision {
        let looked_up = self.found_for_retry(id, how.thread);
        self.refused.remove(&how.thread);
        self.begin_open(id, handle, how.changes());
        if !how.changes() {
            return Ok(RequestStep::Reply(Reply::Opened(self.opened(id, handle, false))));
        }
        let mut file = self.nodes.writable(id).ok_or(Errno::STALE)?;
        if file.first == handle {
            // The open counts as if it had come right after its lookup, when the file still had this name.
            file.place = file.place.or(looked_up);
        }
        Ok(RequestStep::Ask(match *request {
            Request::Truncate { size, thread, .. } => Call::Truncate { file, handle, size, thread },
            _ => Call::Write { file, handle, how, is_new: false },
        }))
    }

    /// Opens a node if it represents the version that its name points to.
    pub(super) fn open_newest(
        &mut self,
        id: NodeId,
        how: Opening,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let (place, handle) = match &question.call {
            Call::Open { place, handle, .. } => (place, *handle),
            // The file has moved to the newer version, if that was possible.
            Call::Follow { place, handle, .. } => {
                return self.does_not_fit(id, place.as_ref(), *handle, how);
            }
            _ => return Err(Errno::IO),
        };
        let found = match answer {
            Ok(Answer::Found(found)) => found,
            Ok(_) => return Err(Errno::IO),
            // The inode was a placeholder that has lost its name. The file's writer task has all of its
            // contents, so the open can proceed.
            Err(Errno::NOENT)
                if place.is_none() && self.nodes.get(id).is_some_and(|node| node.written.is_some()) =>
            {
                return self.open_for(&question.request, id, handle, how);
            }
            // The name does not exist, or is not a regular file.
            Err(Errno::NOENT | Errno::ISDIR | Errno::NOTDIR | Errno::LOOP) => {
                return self.does_not_fit(id, place.as_ref(), handle, how);
            }
            Err(errno) => return Err(errno),
        };
        let Some(node) = self.nodes.get(id) else {
            // The program was killed, and the kernel has forgotten the file.
            self.outputs.push(Output::Close(handle));
            return Err(Errno::STALE);
        };
        let is_same = node.inode() == found.attributes.inode;
        // The answer may predate a version that was published from this mount.
        let is_older = node.is_written_as(&found.attributes) && question.asked < node.changed;
        if !is_same && !is_older && node.is_written_as(&found.attributes) {
            let (node, from, place) = (id, node.inode(), place.clone());
            return Ok(RequestStep::Ask(Call::Follow { node, from, to: found, place, handle }));
        }
        if !is_same && !is_older && place.is_none() && node.following.is_some() {
            // The node has moved to a newer version in the meantime.
            let view = node.view;
            let inode = node.inode();
            self.outputs.push(Output::Close(handle));
            return Ok(RequestStep::Ask(Call::Open { view, place: None, inode, handle: self.next_handle() }));
        }
        let must_look = place.is_some() && (node.place.is_none() || node.has_news);
        if (!is_same && !is_older) || must_look {
            if let Some(node) = self.nodes.get_mut(id) {
                // The kernel repeats the lookup if it can. A program that opens `/proc/PID/fd/N` has no path
                // to look up.
                node.has_news = false;
            }
            return self.does_not_fit(id, place.as_ref(), handle, how);
        }
        let until = self.now + self.settings.believed;
        if let Some(links) = found.attributes.links {
            self.move_to_anchor(id, links);
        }
        // Update the attributes only in the current view. In other views, the node's attributes are from a
        // different time than the ones that the cluster returns for the version.
        if let Some(node) = self.nodes.get_mut(id).filter(|node| node.view == View::Now) {
            node.learn(found, question.asked, until);
        }
        self.open_for(&question.request, id, handle, how)
    }

    pub(super) fn begin_open(&mut self, id: NodeId, handle: HandleId, writes: bool) {
        self.nodes.open(id);
        let link = self.anchored(id).and_then(|_| self.nodes.get(id)?.name().cloned());
        self.opened.insert(handle, OpenFileEntry { node: id, writes, link });
        let count_links_at = self.next_link_count();
        let Some(node) = self.nodes.get_mut(id) else { return };
        let following = node.following.get_or_insert_default();
        following.count_links_at = count_links_at;
        following.last_opened = Some(handle);
        if writes {
            node.written = node.written.or(Some(handle));
        } else {
            following.readers.insert(handle);
        }
    }

    /// Builds the kernel's reply for a file that has just been opened.
    pub(super) fn opened(&mut self, id: NodeId, handle: HandleId, flushes: bool) -> Opened {
        let keep_pages = self.nodes.get_mut(id).is_some_and(|node| {
            let version = node.inode();
            node.pages.replace(version) == Some(version)
        });
        Opened { handle, keep_pages, flushes: flushes || self.locked.is_on }
    }

    /// Handles an open whose name points to nothing, to something that the node cannot represent, or to a
    /// file whose size the kernel does not know.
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
        let is_found_again = self.found_for_retry(id, how.thread).is_some();
        if !is_found_again {
            self.refused.remove(&how.thread);
        }
        let place = match node.place.clone() {
            _ if is_found_again => None,
            Some(_) if is_second => None,
            Some(place) if place == *asked => {
                self.note_refusal(how.thread, Some(place));
                return Err(Errno::STALE);
            }
            // The file was renamed through this mount in the meantime.
            Some(place) => Some(place),
            // The file was removed during the open. A read proceeds as if the open had come first, but
            // written data would be lost.
            None if how.changes() => return Err(Errno::STALE),
            None => None,
        };
        let handle = self.next_handle();
        Ok(RequestStep::Ask(Call::Open { view, place, inode, handle }))
    }

    /// Returns the name under which a thread has found a node for the retry of a refused open.
    fn found_for_retry(&self, id: NodeId, thread: u32) -> Option<NameInDir> {
        let place = self.found_since(thread, id, self.refused_at(thread)?)?;
        self.is_opened_again(thread, &place).then_some(place)
    }

    /// Returns when the thread's open was refused, if the kernel may be retrying it.
    pub(super) fn refused_at(&self, thread: u32) -> Option<Duration> {
        self.refused.get(&thread).map(|refused| refused.at).filter(|at| self.now < *at + OPEN_RETRY_WINDOW)
    }

    pub(super) fn note_refusal(&mut self, thread: u32, place: Option<NameInDir>) {
        if self.refused.len() >= REFUSED_MAX {
            self.refused.retain(|_, refused| self.now < refused.at + OPEN_RETRY_WINDOW);
        }
        if self.refused.len() < REFUSED_MAX {
            self.refused.insert(thread, RefusedOpen { place, at: self.now });
        }
    }

    /// Returns whether the kernel is retrying a refused open of this name.
    fn is_opened_again(&self, thread: u32, place: &NameInDir) -> bool {
        self.refused.get(&thread).is_some_and(|before| {
            before.place.as_ref() == Some(place) && self.now < before.at + OPEN_RETRY_WINDOW
        })
    }

    /// Returns the files that programs have open. A file may appear more than once.
    pub fn open_files(&self) -> impl Iterator<Item = NodeId> {
        self.opened.values().map(|open| open.node)
    }

    /// Releases a handle that the kernel no longer uses.
    pub(super) fn let_go(&mut self, handle: HandleId) {
        match self.opened.remove(&handle) {
            Some(OpenFileEntry { node, writes: true, .. }) => {
                self.outputs.push(Output::Release { node, handle });
            }
            Some(OpenFileEntry { node, writes: false, .. }) => {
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

    /// Drops one handle's reference to a node.
    pub(super) fn close_node(&mut self, node: NodeId) {
        if let Some(first) = self.nodes.close(node) {
            self.outputs.push(Output::Ended { node, first });
        }
    }
}
