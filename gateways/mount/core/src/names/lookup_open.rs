//! Files that are opened with their look-up.
//!
//! When a program opens a file whose name the kernel does not know, the kernel asks what the name leads to,
//! and then to open that. To the cluster, both are the same question. So when a thread has opened what it
//! looked up last, its next look-up opens the file as well, which also brings the contents of a small one.
//! The open that follows has its answer then. Where a hold answers, the shell opens nothing.
//!
//! An open must find what another host has closed before the program called open(2), and the look-up may have
//! been for a stat(2) long before. So the kernel is told not to believe such a name: each open(2) then begins
//! with a look-up of its own, and the last one of the thread is that one. If the kernel was told otherwise
//! since, the open asks.

use std::time::Duration;

use eggs_proto::InodeId;

use super::Names;
use crate::numbers::NodeId;
use crate::request::{HandleId, NameInDir, Output};

/// Of more threads, nothing is expected.
const THREADS_MAX: usize = 64;
/// A thread that has looked nothing up for this long is forgotten when another one does so.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);
/// An open that comes later after its look-up asks.
const SOON: Duration = Duration::from_millis(200);

/// What a thread has looked up last.
#[derive(Debug)]
pub(super) struct LookUp {
    place: NameInDir,
    at: Duration,
    /// The thread opens what it looks up, as far as is known.
    opens: bool,
    /// The file that was found, once there is an answer.
    node: Option<NodeId>,
    /// Which version is open since then, and under which handle.
    open: Option<(InodeId, HandleId)>,
}

impl Names {
    /// A thread looks up a name. Returns a handle to open the file under, if an open is expected to follow.
    pub(super) fn expect_open(&mut self, thread: u32, place: &NameInDir) -> Option<HandleId> {
        let before = self.look_ups.remove(&thread);
        let opens = before.as_ref().is_some_and(|before| {
            // The second look-up of a name is that of an open, if the first one was that of a stat.
            before.opens || (before.open.is_some() && before.place == *place)
        });
        self.forget_look_up(before);
        let mut others = self.look_ups.iter();
        let old =
            others.find(|(_, look_up)| self.now > look_up.at + REMEMBERED_FOR).map(|(&thread, _)| thread);
        let old = old.and_then(|thread| self.look_ups.remove(&thread));
        self.forget_look_up(old);
        // A thread that cannot be seen from here has no number.
        if thread == 0 || self.look_ups.len() >= THREADS_MAX {
            return None;
        }
        let look_up = LookUp { place: place.clone(), at: self.now, opens, node: None, open: None };
        self.look_ups.insert(thread, look_up);
        opens.then(|| self.next_handle())
    }

    /// Where the thread's last look-up has found a file, if it began at `since` or later.
    pub(super) fn found_since(&self, thread: u32, id: NodeId, since: Duration) -> Option<NameInDir> {
        let look_up = self.look_ups.get(&thread)?;
        (look_up.node == Some(id) && look_up.at >= since).then(|| look_up.place.clone())
    }

    fn forget_look_up(&mut self, look_up: Option<LookUp>) {
        let open = look_up.and_then(|look_up| look_up.open);
        self.outputs.extend(open.map(|(_, handle)| Output::Close(handle)));
    }

    /// The look-up of a thread has found a file. `open`: the version and the handle, if it was opened.
    pub(super) fn have_found_file(
        &mut self,
        thread: u32,
        place: &NameInDir,
        node: NodeId,
        open: Option<(InodeId, HandleId)>,
    ) {
        let is_last = |look_up: &&mut LookUp| look_up.node.is_none() && look_up.place == *place;
        match self.look_ups.get_mut(&thread).filter(is_last) {
            Some(look_up) => (look_up.opens, look_up.node, look_up.open) = (false, Some(node), open),
            // The program was killed meanwhile.
            None => self.outputs.extend(open.map(|(_, handle)| Output::Close(handle))),
        }
    }

    /// The thread opens a file to change it, which asks again. Otherwise each of its later opens of that name
    /// would ask twice, too.
    pub(super) fn open_unexpected(&mut self, thread: u32) {
        let open = self.look_ups.get_mut(&thread).and_then(|look_up| look_up.open.take());
        self.outputs.extend(open.map(|(_, handle)| Output::Close(handle)));
    }

    /// The handle under which a file is open already, if it was opened by the look-up with which this open(2)
    /// began.
    pub(super) fn open_expected(&mut self, id: NodeId, thread: u32) -> Option<HandleId> {
        let look_up = self.look_ups.get_mut(&thread).filter(|look_up| look_up.node == Some(id))?;
        look_up.opens = true;
        let (version, handle) = look_up.open.take()?;
        let is_newest = self.nodes.get(id).is_some_and(|node| {
            let is_unchanged = node.inode() == version && node.written.is_none() && !node.has_news;
            let is_there = node.name() == Some(&look_up.place);
            // A reply from just before the look-up may have reached the kernel after it.
            is_unchanged && is_there && node.named_at.is_none_or(|named_at| named_at + SOON < look_up.at)
        });
        if is_newest && self.now < look_up.at + SOON {
            return Some(handle);
        }
        self.outputs.push(Output::Close(handle));
        None
    }
}
