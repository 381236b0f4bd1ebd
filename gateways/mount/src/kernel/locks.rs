//! Translates the kernel's lock requests into calls to the lock core.

use eggs_mount_core::locks::{Action, LockCall, LockOwner, Mode, Range};
use eggs_mount_core::{Errno, RequestId};
use eggs_proto::pb::LockKind;
use fuser::{FileHandle, INodeNo, LockType};

use super::{Kernel, Responder, handle, node};

/// A lock as the kernel describes it.
pub(super) struct KernelLockRequest {
    pub open: (INodeNo, FileHandle),
    pub owner: fuser::LockOwner,
    /// The first and last byte of the range, or `None` for flock(2).
    pub bytes: Option<(u64, u64)>,
    pub how: LockType,
    pub pid: u32,
}

pub(super) fn taking(waits: bool) -> Action {
    if waits { Action::Wait } else { Action::Try }
}

impl Kernel {
    pub(super) fn lock(
        &self,
        header: &fuser::Request,
        lock: KernelLockRequest,
        action: Action,
        responder: Responder,
    ) {
        let KernelLockRequest { open: (ino, fh), owner, bytes, how, pid } = lock;
        if self.incarnation.is_after(handle(fh)) {
            return responder.send(Err(Errno::IO));
        }
        let (action, mode) = match how {
            LockType::Read => (action, Mode::Shared),
            LockType::Write => (action, Mode::Exclusive),
            LockType::Unlock if action != Action::Test => (Action::Unlock, Mode::Shared),
            LockType::Unlock => return responder.send(Err(Errno::INVAL)),
        };
        if matches!(action, Action::Try | Action::Wait)
            && let Some(export) = &self.mount.export
            && let Err(errno) = export.resumable.note_lock(handle(fh))
        {
            return responder.send(Err(errno));
        }
        let (kind, range) = match bytes {
            Some((first, last)) => (LockKind::Fcntl, Range { first, last, mode }),
            None => (LockKind::Flock, Range::whole(mode)),
        };
        let call =
            LockCall { action, range, owner: LockOwner(owner.0), pid, node: node(ino), handle: handle(fh) };
        let _span = responder.span.clone().entered();
        self.mount.ask_lock(RequestId(header.request_id().0), kind, call, responder);
    }
}
