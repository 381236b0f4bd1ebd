//! Records which open files of an exported mount the next mount process may open again (MT-26).
//!
//! An NFS server keeps using its descriptors after the mount's process has restarted. That is safe unless the
//! descriptor has lost something with the old process: changes that were not synced, or a lock. The handles
//! of such descriptors are listed in memory that outlives the process, before the request that puts them on
//! the list is answered.
//!
//! The list consists of little-endian 64-bit slots. The first slot has one more than the [`Incarnation`] that
//! began the list. Each other slot has a handle, or 0.

use std::collections::BTreeMap;
use std::io;
use std::sync::OnceLock;

use eggs_mount_core::numbers::Incarnation;
use eggs_mount_core::{Errno, HandleId, NodeId};
use parking_lot::Mutex;

use crate::kernel::KeptSlots;

#[derive(Debug, Default)]
pub(crate) struct ResumableHandles {
    slots: OnceLock<KeptSlots>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The process that began the list. Nothing is known about the handles of earlier processes.
    since: Incarnation,
    /// The listed handles, as the kernel knows them.
    listed: BTreeMap<HandleId, ListedHandle>,
    free_slots: Vec<usize>,
    /// The kernel's handle for each handle under which this process has opened a file again.
    originals: BTreeMap<HandleId, HandleId>,
    changes: u64,
}

#[derive(Debug)]
struct ListedHandle {
    slot: usize,
    /// The handle's last change, or `None` if the handle stays listed until it is released.
    unsynced: Option<UnsyncedChange>,
}

/// The last change that was made through a handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UnsyncedChange {
    pub node: NodeId,
    handle: HandleId,
    number: u64,
}

impl ResumableHandles {
    /// Reads the list that earlier processes have left, or begins one. Must be called before the first
    /// request.
    pub fn begin(&self, slots: KeptSlots, incarnation: Incarnation) -> io::Result<()> {
        let values = slots.read()?;
        let since = values.first().and_then(|value| u16::try_from(value.checked_sub(1)?).ok());
        let mut state = self.state.lock();
        state.since = since.map_or(incarnation, Incarnation);
        slots.write(0, u64::from(state.since.0) + 1)?;
        for (slot, &handle) in values.iter().enumerate().skip(1) {
            if handle == 0 {
                state.free_slots.push(slot);
            } else {
                state.listed.insert(HandleId(handle), ListedHandle { slot, unsynced: None });
            }
        }
        self.slots.get_or_init(|| slots);
        Ok(())
    }

    /// Returns whether a handle of an earlier process has lost nothing with that process.
    pub fn can_resume(&self, handle: HandleId) -> bool {
        let state = self.state.lock();
        !state.since.is_after(handle)
            && state.listed.get(&handle).is_none_or(|listed| listed.unsynced.is_some())
    }

    /// Records that this process uses `reopened` for the kernel's handle `original`.
    pub fn note_reopened(&self, original: HandleId, reopened: HandleId) {
        self.state.lock().originals.insert(reopened, original);
    }

    /// Lists a handle until the change that it has just made is synced.
    pub fn note_change(&self, node: NodeId, handle: HandleId) -> Result<(), Errno> {
        let mut state = self.state.lock();
        let handle = state.original(handle);
        state.changes += 1;
        let change = UnsyncedChange { node, handle, number: state.changes };
        self.list(&mut state, handle, Some(change))
    }

    /// Lists a handle until it is released, because it may hold a lock.
    pub fn note_lock(&self, handle: HandleId) -> Result<(), Errno> {
        self.list(&mut self.state.lock(), handle, None)
    }

    pub fn last_change(&self, handle: HandleId) -> Option<UnsyncedChange> {
        let state = self.state.lock();
        state.listed.get(&state.original(handle))?.unsynced
    }

    pub fn last_changes(&self) -> Vec<UnsyncedChange> {
        self.state.lock().listed.values().filter_map(|listed| listed.unsynced).collect()
    }

    /// Removes a handle from the list, unless it has made a later change.
    pub fn note_synced(&self, change: UnsyncedChange) {
        let mut state = self.state.lock();
        if state.listed.get(&change.handle).is_some_and(|listed| listed.unsynced == Some(change)) {
            self.unlist(&mut state, change.handle);
        }
    }

    pub fn note_released(&self, handle: HandleId) {
        let mut state = self.state.lock();
        state.originals.remove(&handle);
        self.unlist(&mut state, handle);
    }

    fn list(&self, state: &mut State, handle: HandleId, change: Option<UnsyncedChange>) -> Result<(), Errno> {
        if let Some(listed) = state.listed.get_mut(&handle) {
            listed.unsynced = listed.unsynced.and(change);
            return Ok(());
        }
        let slot = state.free_slots.last().copied().unwrap_or(state.listed.len() + 1);
        self.slots.get().ok_or(Errno::IO)?.write(slot, handle.0).map_err(|_| Errno::IO)?;
        state.free_slots.pop();
        state.listed.insert(handle, ListedHandle { slot, unsynced: change });
        Ok(())
    }

    fn unlist(&self, state: &mut State, handle: HandleId) {
        let Some(listed) = state.listed.remove(&handle) else { return };
        state.free_slots.push(listed.slot);
        if let Some(Err(error)) = self.slots.get().map(|slots| slots.write(listed.slot, 0)) {
            tracing::warn!(%error, "cannot record that a file is synced, so it fails after a restart of the mount");
        }
    }
}

impl State {
    fn original(&self, handle: HandleId) -> HandleId {
        self.originals.get(&handle).copied().unwrap_or(handle)
    }
}
