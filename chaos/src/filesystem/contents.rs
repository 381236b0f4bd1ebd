//! Requests about the attributes and bytes of one file.

use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use eggs_chaos_core::{Attributes, Call, Overwritten};
use rustix::buffer::spare_capacity;
use rustix::fs::{self, Access, FallocateFlags, OFlags};
use rustix::io::{Errno, Result, pread, pwrite, retry_on_intr};

use super::Filesystem;
use crate::error::errno_name;
use crate::request::{KernelReply, RequestOrigin, RequestedAttributes, writes};

impl Filesystem {
    pub(super) fn stat(&mut self, call: &Call<'_>, caller: RequestOrigin) -> Result<KernelReply> {
        let truth = self.backing.stat(call.file)?;
        let mut seen = self.world.stat(call, truth);
        // Report the current owner and mode, not stale ones. The kernel checks permissions against these
        // attributes, and a former owner must not keep its access.
        if caller.allow_other {
            (seen.mode, seen.uid, seen.gid) = (truth.mode, truth.uid, truth.gid);
        }
        Ok(KernelReply::Attributes(call.file, seen))
    }

    pub(super) fn open(&mut self, call: &Call<'_>, caller: RequestOrigin, flags: OFlags) -> Result<u64> {
        let opened = self.backing.open(call.file, flags)?;
        self.world.opened(call, &self.backing.stat(call.file)?);
        self.add_handle(caller, call.file, opened, flags)
    }

    pub(super) fn read(&mut self, call: &Call<'_>, handle: u64, offset: u64, size: usize) -> Result<Vec<u8>> {
        let truth = read_at(&self.handle(handle)?.opened, offset, size)?;
        Ok(self.world.read(call, &self.backing.stat(call.file)?, offset, size, truth))
    }

    pub(super) fn write(
        &mut self,
        call: &Call<'_>,
        handle: u64,
        offset: Option<u64>,
        bytes: &[u8],
        clears_set_id: bool,
    ) -> Result<usize> {
        let opened = self.handle(handle)?.opened.clone();
        let former = self.backing.stat(call.file)?;
        let offset = offset.unwrap_or_else(|| self.world.end(call, &former));
        let range = offset..offset.saturating_add(bytes.len() as u64);
        let written = self.change_bytes(call, &opened, former, range, || {
            retry_on_intr(|| pwrite(&opened, bytes, offset))
        })?;
        // Clear the set-id bits here, because the backing file system does not clear them for writes by root.
        // Set-gid without group execute permission has a different meaning, and is kept.
        let set_id = former.mode & if former.mode & 0o010 == 0 { 0o4000 } else { 0o6000 };
        if clears_set_id && set_id != 0 {
            let _ = self.backing.set(
                call.file,
                &RequestedAttributes { mode: Some(former.mode & !set_id), ..RequestedAttributes::default() },
            );
        }
        if self.handle(handle)?.is_synchronous() {
            self.world.flush(call);
        }
        Ok(written)
    }

    pub(super) fn allocate(
        &mut self,
        call: &Call<'_>,
        handle: u64,
        offset: u64,
        length: u64,
        flags: FallocateFlags,
    ) -> Result<()> {
        let opened = self.handle(handle)?.opened.clone();
        let former = self.backing.stat(call.file)?;
        let zeroes = flags.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE);
        let range = if zeroes { offset..offset.saturating_add(length) } else { 0..0 };
        self.change_bytes(call, &opened, former, range, || fs::fallocate(&opened, flags, offset, length))
    }

    pub(super) fn set_attributes(
        &mut self,
        call: &Call<'_>,
        handle: Option<u64>,
        wanted: &RequestedAttributes,
    ) -> Result<KernelReply> {
        let former = self.backing.stat(call.file)?;
        if let Some(size) = wanted.size {
            let handle = handle.and_then(|handle| self.handles.get(&handle));
            let opened = match handle.filter(|handle| writes(handle.flags)) {
                Some(handle) => handle.opened.clone(),
                None => self.open_to_truncate(call)?,
            };
            self.change_bytes(call, &opened, former, size..u64::MAX, || fs::ftruncate(&opened, size))?;
        }
        self.backing.set(call.file, wanted)?;
        if wanted.size.is_none() {
            self.world.file_changed(call, former, Some(Overwritten::default()));
        }
        Ok(KernelReply::Attributes(call.file, self.backing.stat(call.file)?))
    }

    /// Returns a writable file for a truncation without a handle, which is how the kernel sends `O_TRUNC`
    /// after the open. Reuses the client's open file, because if the backing directory is in an EggsFS
    /// cluster, closing a separate descriptor would publish an empty version of the file.
    fn open_to_truncate(&mut self, call: &Call<'_>) -> Result<Arc<File>> {
        let writer = self.handles.values().find(|handle| {
            (handle.caller.client, handle.file) == (call.client, call.file) && writes(handle.flags)
        });
        let Some(writer) = writer else { return self.backing.open(call.file, OFlags::WRONLY).map(Arc::new) };
        self.backing.by_path(call.file, |path| fs::access(path, Access::WRITE_OK))?;
        Ok(Arc::clone(&writer.opened))
    }

    pub(super) fn sync(&mut self, call: &Call<'_>, handle: u64, only_data: bool) -> Result<()> {
        self.world.flush(call);
        let opened = &self.handle(handle)?.opened;
        if only_data { fs::fdatasync(opened) } else { fs::fsync(opened) }?;
        self.earlier_error(handle)
    }

    /// Returns the deferred error of an earlier write, if there is one, and clears it.
    pub(super) fn earlier_error(&mut self, handle: u64) -> Result<()> {
        let Some(errno) = self.handle(handle)?.error.take() else { return Ok(()) };
        self.world.remark(format!("{}, a deferred error from an earlier write", errno_name(errno)));
        Err(errno)
    }

    /// Runs `change`, which modifies a range of the file. If the simulation core needs the previous bytes for
    /// stale reads, passes them to it.
    fn change_bytes<T>(
        &mut self,
        call: &Call<'_>,
        opened: &File,
        former: Attributes,
        range: Range<u64>,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let offset = range.start;
        let size = range.end.min(former.size).saturating_sub(range.start);
        let bytes = self
            .world
            .wants_former(call, size)
            .then(|| read_at(opened, offset, size as usize).ok())
            .flatten();
        let changed = change()?;
        self.world.file_changed(call, former, bytes.map(|bytes| Overwritten { offset, bytes }));
        Ok(changed)
    }
}

/// Reads `size` bytes, or fewer at the end of the file.
fn read_at(file: &File, offset: u64, size: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(size);
    while bytes.len() < size {
        let at = offset.checked_add(bytes.len() as u64).ok_or(Errno::INVAL)?;
        if retry_on_intr(|| pread(file, spare_capacity(&mut bytes), at))? == 0 {
            break;
        }
    }
    bytes.truncate(size);
    Ok(bytes)
}
