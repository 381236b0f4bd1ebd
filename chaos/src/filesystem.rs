//! Answers one request: reads or changes the backing directory, and lets the simulation core decide what the
//! client sees.

mod contents;
mod names;

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use eggs_chaos_core::{Call, ClientId, Entry, FileId, Op, Reach, World};
use rustix::fs::{self, AtFlags, OFlags};
use rustix::io::{Errno, Result};

use crate::backing::Backing;
use crate::error::errno_named;
use crate::request::{KernelOperation, KernelReply, KernelRequest, LockCall, MountId, RequestOrigin, writes};

/// Linux's limit on the size of an extended attribute, and of the list of their names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// An open file or directory.
#[derive(Debug)]
struct ChaosHandle {
    caller: RequestOrigin,
    file: FileId,
    opened: Arc<File>,
    flags: OFlags,
    /// The deferred error of a write that was reported as successful.
    error: Option<Errno>,
    /// For a directory, its entries at the time when the reader began listing it.
    names: Vec<(OsString, Entry)>,
}

#[derive(Debug)]
pub(crate) struct Filesystem {
    pub backing: Backing,
    pub world: World,
    handles: HashMap<u64, ChaosHandle>,
    handles_made: u64,
    /// The directory and silly-rename name (as on NFS) of each file that a client has removed while it has
    /// the file open.
    sillies: BTreeMap<(ClientId, FileId), (FileId, OsString)>,
}

impl Filesystem {
    pub fn new(backing: Backing, world: World) -> Filesystem {
        Filesystem { backing, world, handles: HashMap::new(), handles_made: 0, sillies: BTreeMap::new() }
    }

    /// Answers a request, injecting the failures that the client's settings require.
    pub fn answer(&mut self, call: &Call<'_>, request: &KernelRequest<'_>) -> Result<KernelReply> {
        let can_fail = match request.what {
            KernelOperation::Close { handle, .. } => writes(self.handle(handle)?.flags),
            _ => true,
        };
        let answer = match can_fail.then(|| self.world.inject(call)).flatten() {
            None => self.perform(call, request),
            // A descriptor is closed even if its close fails.
            Some(injected) if injected.after || call.op == Op::Close => {
                self.perform_and_fail(call, request, errno_named(injected.errno))
            }
            Some(injected) => Err(errno_named(injected.errno)),
        };
        if let (&Err(errno), &KernelOperation::Write { handle, .. }) = (&answer, &request.what)
            && !self.handle(handle)?.is_synchronous()
            && self.world.defers_error(call)
        {
            self.handle(handle)?.error = Some(errno);
            return Ok(KernelReply::Written(request.bytes.len()));
        }
        answer
    }

    /// Performs a request, and then fails it with `errno`. If the request had no effect, its real result is
    /// returned instead, and no injected failure is reported.
    fn perform_and_fail(
        &mut self,
        call: &Call<'_>,
        request: &KernelRequest<'_>,
        errno: Errno,
    ) -> Result<KernelReply> {
        let injection = self.world.reasons();
        match self.perform(call, request)? {
            KernelReply::Waits => return Ok(KernelReply::Waits),
            KernelReply::Created(_, _, handle) | KernelReply::Opened(handle) => self.release(call, handle),
            _ => {}
        }
        self.world.restore_reasons(injection);
        Err(errno)
    }

    /// Performs a request without injecting failures.
    pub fn perform(&mut self, call: &Call<'_>, request: &KernelRequest<'_>) -> Result<KernelReply> {
        let file = request.file;
        let caller = request.caller;
        let other = match request.what {
            KernelOperation::Link { target: other, .. } | KernelOperation::Rename { to: other, .. } => {
                Some((other, Reach::PathToChange))
            }
            _ => None,
        };
        let mut reached = request.what.reach().map(|reach| (file, reach)).into_iter().chain(other);
        if reached.any(|(file, reach)| self.world.is_stale(call, file, reach)) {
            return Err(Errno::STALE);
        }
        let done = |()| KernelReply::Done;
        match &request.what {
            KernelOperation::Lookup { name } => self.lookup(call, name),
            KernelOperation::Make { name, new, mode, owner } => {
                self.make(call, caller, name, new, *mode, *owner)
            }
            KernelOperation::Link { name, target } => self.link(call, name, *target),
            KernelOperation::Remove { name, is_directory } => {
                self.remove(call, name, *is_directory).map(done)
            }
            KernelOperation::Rename { name, to, new_name, flags } => {
                self.rename(call, name, (*to, new_name), *flags).map(done)
            }
            KernelOperation::List { handle, offset } => self.list(call, *handle, *offset),
            KernelOperation::Stat { .. } => self.stat(call, caller),
            KernelOperation::SetAttr { handle, wanted } => self.set_attributes(call, *handle, wanted),
            KernelOperation::Access(access) => self
                .backing
                .by_path(file, |path| fs::accessat(fs::CWD, path, *access, AtFlags::empty()))
                .map(done),
            KernelOperation::ReadLink => {
                Ok(KernelReply::Bytes(fs::readlinkat(self.backing.descriptor(file)?, "", [])?.into_bytes()))
            }
            KernelOperation::StatFs => {
                fs::fstatvfs(self.backing.descriptor(FileId::ROOT)?).map(KernelReply::Space)
            }
            KernelOperation::Open(flags) => self.open(call, caller, *flags).map(KernelReply::Opened),
            KernelOperation::Read { handle, offset, size } => {
                self.read(call, *handle, *offset, *size).map(KernelReply::Bytes)
            }
            KernelOperation::Write { handle, offset, clears_set_id } => {
                self.write(call, *handle, *offset, &request.bytes, *clears_set_id).map(KernelReply::Written)
            }
            KernelOperation::Allocate { handle, offset, length, flags } => {
                self.allocate(call, *handle, *offset, *length, *flags).map(done)
            }
            KernelOperation::Sync { handle, only_data } => self.sync(call, *handle, *only_data).map(done),
            KernelOperation::Close { handle, owner } => {
                self.world.closed(call, |lock| lock.owner == (caller.mount.0, *owner));
                self.earlier_error(*handle).map(done)
            }
            KernelOperation::Release { handle } => {
                self.release(call, *handle);
                Ok(KernelReply::Done)
            }
            KernelOperation::TestLock(lock) => Ok(KernelReply::Conflict(self.world.conflict(call, *lock))),
            KernelOperation::Lock { lock, waits, call: system_call } => {
                if self.world.conflict(call, *lock).is_none() {
                    return self.world.lock(call, *lock).then_some(KernelReply::Done).ok_or(Errno::NOLCK);
                }
                if *system_call == LockCall::Flock {
                    self.world.give_up_lock(call, *lock);
                }
                if *waits { Ok(KernelReply::Waits) } else { Err(Errno::AGAIN) }
            }
            KernelOperation::Unlock(range) => {
                self.world.unlock(call, *range);
                Ok(KernelReply::Done)
            }
            KernelOperation::GetXattr { name } => self.get_xattr(file, name.as_ref()).map(KernelReply::Bytes),
            KernelOperation::SetXattr { name, flags } => self.backing.by_path(file, |path| match flags {
                Some(flags) => fs::setxattr(path, name, &request.bytes, *flags).map(done),
                None => fs::removexattr(path, name).map(done),
            }),
        }
    }

    /// Drops the old data and removed files that no client can see any more.
    pub fn expire(&mut self, now: Duration) {
        for gone in self.backing.trim(now, self.world.expire(now)) {
            self.world.forget(gone);
        }
    }

    /// Releases the open handles of a mount that has ended.
    pub fn unmounted(&mut self, mount: MountId, now: Duration) {
        let open = self.handles.iter().filter(|(_, handle)| handle.caller.mount == mount);
        for (number, client, file) in
            open.map(|(number, handle)| (*number, handle.caller.client, handle.file)).collect::<Vec<_>>()
        {
            self.release(&Call { client, op: Op::Release, file, paths: &[], now }, number);
        }
    }

    fn handle(&mut self, number: u64) -> Result<&mut ChaosHandle> {
        self.handles.get_mut(&number).ok_or(Errno::BADF)
    }

    fn add_handle(
        &mut self,
        caller: RequestOrigin,
        file: FileId,
        opened: File,
        flags: OFlags,
    ) -> Result<u64> {
        self.backing.opened(file)?;
        self.handles_made += 1;
        let handle =
            ChaosHandle { caller, file, opened: Arc::new(opened), flags, error: None, names: Vec::new() };
        self.handles.insert(self.handles_made, handle);
        Ok(self.handles_made)
    }

    fn has_open(&self, client: ClientId, file: FileId) -> bool {
        self.handles.values().any(|handle| (handle.caller.client, handle.file) == (client, file))
    }

    fn release(&mut self, call: &Call<'_>, number: u64) {
        let Some(ChaosHandle { file, .. }) = self.handles.remove(&number) else { return };
        let call = Call { file, ..*call };
        self.world.closed(&call, |lock| lock.handle == number);
        self.remove_silly(&call);
        self.backing.closed(file);
    }

    fn get_xattr(&mut self, file: FileId, name: Option<&OsString>) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(XATTR_BYTES_MAX);
        let buffer = rustix::buffer::spare_capacity(&mut bytes);
        self.backing.by_path(file, |path| match name {
            Some(name) => fs::getxattr(path, name, buffer),
            None => fs::listxattr(path, buffer),
        })?;
        Ok(bytes)
    }
}

impl ChaosHandle {
    /// Returns whether each write goes to the server before it returns.
    fn is_synchronous(&self) -> bool {
        self.flags.intersects(OFlags::SYNC | OFlags::DIRECT)
    }
}
