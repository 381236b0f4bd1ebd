//! Opens files together with their lookup, to save a round trip.
//!
//! When a program opens a file whose name the kernel has not cached, the kernel sends a lookup and then an
//! open. For the cluster, both are the same request. So if a thread opened what it last looked up, its next
//! lookup also opens the file, which also fetches the contents of a small one. The open that follows is then
//! answered locally. If a delegation can answer the lookup, the I/O shell opens nothing.
//!
//! An open must see what another host closed before the program called open(2), but the lookup may have been
//! for a stat(2) long before. The kernel is therefore told not to cache such a name. Each open(2) then starts
//! with its own lookup, which is the thread's latest one. If the kernel has been allowed to cache the name
//! since, the open asks the cluster.

use std::time::Duration;

use eggs_proto::InodeId;

use super::Names;
use crate::numbers::NodeId;
use crate::request::{HandleId, NameInDir, Output};

/// Maximum number of threads whose lookups are tracked.
const THREADS_MAX: usize = 64;
/// A thread that has made no lookup for this long is forgotten when another thread makes one.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);
/// An open that comes later than this after its lookup asks the cluster again.
const OPEN_AFTER_LOOKUP_MAX: Duration = Duration::from_millis(200);

/// A thread's most recent lookup.
#[derive(Debug)]
pub(super) struct ThreadLookup {
    place: NameInDir,
    at: Duration,
    /// Whether the thread is expected to open what it looks up.
    opens: bool,
    /// The file that was found, once there is an answer.
    node: Option<NodeId>,
    /// The version that the lookup opened, and its handle.
    open: Option<(InodeId, HandleId)>,
}

impl Names {
    /// Records a thread's lookup. Returns a handle to open the file under, if an open is expected to follow.
    pub(super) fn expect_open(&mut self, thread: u32, place: &NameInDir) -> Option<HandleId> {
        let before = self.look_ups.remove(&thread);
        let opens = before.as_ref().is_some_and(|before| {
            // If the first lookup of a name was for a stat, the second one is for an open.
            before.opens || (before.open.is_some() && before.place == *place)
        });
        self.forget_look_up(before);
        let mut others = self.look_ups.iter();
        let old =
            others.find(|(_, look_up)| self.now > look_up.at + REMEMBERED_FOR).map(|(&thread, _)| thread);
        let old = old.and_then(|thread| self.look_ups.remove(&thread));
        self.forget_look_up(old);
        // Threads that are not visible to the mount process have the id 0.
        if thread == 0 || self.look_ups.len() >= THREADS_MAX {
            return None;
        }
        let look_up = ThreadLookup { place: place.clone(), at: self.now, opens, node: None, open: None };
        self.look_ups.insert(thread, look_up);
        opens.then(|| self.next_handle())
    }

    /// Returns the name under which the thread's last lookup found node `id`, if that lookup started at
    /// `since` or later.
    pub(super) fn found_since(&self, thread: u32, id: NodeId, since: Duration) -> Option<NameInDir> {
        let look_up = self.look_ups.get(&thread)?;
        (look_up.node == Some(id) && look_up.at >= since).then(|| look_up.place.clone())
    }

    fn forget_look_up(&mut self, look_up: Option<ThreadLookup>) {
        let open = look_up.and_then(|look_up| look_up.open);
        self.outputs.extend(open.map(|(_, handle)| Output::Close(handle)));
    }

    /// Records that a thread's lookup has found a file. `open` is the version and the handle, if the lookup
    /// also opened it.
    pub(super) fn have_found_file(
        &mut self,
        thread: u32,
        place: &NameInDir,
        node: NodeId,
        open: Option<(InodeId, HandleId)>,
    ) {
        let is_last = |look_up: &&mut ThreadLookup| look_up.node.is_none() && look_up.place == *place;
        match self.look_ups.get_mut(&thread).filter(is_last) {
            Some(look_up) => (look_up.opens, look_up.node, look_up.open) = (false, Some(node), open),
            // The program was killed during the lookup, so close the handle that was opened for it.
            None => self.outputs.extend(open.map(|(_, handle)| Output::Close(handle))),
        }
    }

    /// Closes the speculative handle when the thread opens the file to change it, which needs its own
    /// request. Otherwise each of the thread's later opens of that name would also cost two requests.
    pub(super) fn open_unexpected(&mut self, thread: u32) {
        let open = self.look_ups.get_mut(&thread).and_then(|look_up| look_up.open.take());
        self.outputs.extend(open.map(|(_, handle)| Output::Close(handle)));
    }

    /// Returns the handle under which the file is already open, if the lookup at the start of this open(2)
    /// opened it.
    pub(super) fn open_expected(&mut self, id: NodeId, thread: u32) -> Option<HandleId> {
        let look_up = self.look_ups.get_mut(&thread).filter(|look_up| look_up.node == Some(id))?;
        look_up.opens = true;
        let (version, handle) = look_up.open.take()?;
        let is_newest = self.nodes.get(id).is_some_and(|node| {
            let is_unchanged = node.inode() == version && node.written.is_none() && !node.has_news;
            let is_there = node.name() == Some(&look_up.place);
            // The name must not have been sent as cacheable just before this lookup, because that earlier
            // reply may have reached the kernel after the lookup.
            is_unchanged
                && is_there
                && node.named_at.is_none_or(|named_at| named_at + OPEN_AFTER_LOOKUP_MAX < look_up.at)
        });
        if is_newest && self.now < look_up.at + OPEN_AFTER_LOOKUP_MAX {
            return Some(handle);
        }
        self.outputs.push(Output::Close(handle));
        None
    }
}
