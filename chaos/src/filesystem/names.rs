//! Requests about directory entries. Each change is applied to the backing immediately, so every race has
//! exactly one winner (CH-1).

use std::ffi::OsStr;

use eggs_chaos_core::{Call, Entry, FileId, NameChange, Op};
use rustix::fs::{self, AtFlags, FileType, OFlags, RenameFlags};
use rustix::io::{Errno, Result};
use rustix::process::geteuid;

use super::Filesystem;
use crate::backing::Backing;
use crate::request::{KernelReply, NewNodeKind, RequestOrigin, RequestedAttributes};

/// Number of entries in one page of a directory listing. This is more than can fit in one reply to the
/// kernel.
const PAGE: usize = 512;

/// A directory, and a name in it.
type NameIn<'a> = (FileId, &'a OsStr);

impl Filesystem {
    /// Looks up a name. The reply carries the file's current attributes, not the client's stale view. No
    /// program sees those attributes, because the kernel requests them again for each `stat`.
    pub(super) fn lookup(&mut self, call: &Call<'_>, name: &OsStr) -> Result<KernelReply> {
        let truth = self.backing.find(call.file, name)?;
        let seen = self.world.lookup(call, name, truth.map(|(entry, _)| entry)).ok_or(Errno::NOENT)?;
        if truth.is_none_or(|(entry, _)| entry != seen) {
            match self.backing.stat(seen.file) {
                Ok(former) => return Ok(KernelReply::Attributes(seen.file, former)),
                // The client's stale entry points to a removed file that is no longer kept open, because
                // there were too many removed files. Bring the client's view of the name up to date instead.
                Err(_) => self.world.learn(call, call.file, name),
            }
        }
        truth.map(|(entry, attributes)| KernelReply::Attributes(entry.file, attributes)).ok_or(Errno::NOENT)
    }

    pub(super) fn list(&mut self, call: &Call<'_>, handle: u64, offset: u64) -> Result<KernelReply> {
        if offset == 0 {
            let opened = self.handle(handle)?.opened.clone();
            let seen = self.world.list(call, self.backing.list(call.file, &opened)?);
            let kind = FileType::Directory.as_raw_mode();
            let dots = [(".", call.file), ("..", self.backing.parent(call.file))];
            let dots = dots.map(|(name, file)| (name.into(), Entry { file, kind }));
            self.handle(handle)?.names = dots.into_iter().chain(seen).collect();
        }
        let rest = self.handle(handle)?.names.get(offset as usize..).unwrap_or_default();
        Ok(KernelReply::Names(offset, rest.iter().take(PAGE).cloned().collect()))
    }

    pub(super) fn make(
        &mut self,
        call: &Call<'_>,
        caller: RequestOrigin,
        name: &OsStr,
        new: &NewNodeKind,
        mode: u32,
        owner: (u32, u32),
    ) -> Result<KernelReply> {
        let place = (call.file, name);
        let made = self
            .change_names(call, &[place], None, |backing| backing.make(call.client, place, new, mode, owner));
        let opened = match (made, new) {
            (Err(Errno::EXIST), NewNodeKind::File(flags)) if !flags.contains(OFlags::EXCL) => None,
            (made, _) => made?,
        };
        let (Entry { file, .. }, attributes) = self.backing.find(call.file, name)?.ok_or(Errno::NOENT)?;
        let &NewNodeKind::File(flags) = new else { return Ok(KernelReply::Attributes(file, attributes)) };
        if let Some(opened) = opened {
            return Ok(KernelReply::Created(file, attributes, self.add_handle(caller, file, opened, flags)?));
        }
        // Another client created the name first. Only the kernel can follow a symlink or check another user's
        // permissions, so `ESTALE` makes it repeat the lookup.
        if !attributes.is_regular() || owner.0 != geteuid().as_raw() {
            return Err(Errno::STALE);
        }
        let handle = self.open(&Call { file, ..*call }, caller, flags)?;
        if flags.contains(OFlags::TRUNC) {
            let empty = RequestedAttributes { size: Some(0), ..RequestedAttributes::default() };
            self.set_attributes(&Call { file, op: Op::Truncate, ..*call }, Some(handle), &empty)
                .inspect_err(|_| self.release(call, handle))?;
        }
        Ok(KernelReply::Created(
            file,
            self.backing.stat(file).inspect_err(|_| self.release(call, handle))?,
            handle,
        ))
    }

    pub(super) fn link(&mut self, call: &Call<'_>, name: &OsStr, target: FileId) -> Result<KernelReply> {
        self.change_names(call, &[(call.file, name)], Some(target), |backing| {
            let directory = backing.descriptor(call.file)?;
            // `SYMLINK_FOLLOW` follows only the link in /proc.
            backing
                .by_path(target, |path| fs::linkat(fs::CWD, path, directory, name, AtFlags::SYMLINK_FOLLOW))
        })?;
        Ok(KernelReply::Attributes(target, self.backing.stat(target)?))
    }

    pub(super) fn remove(&mut self, call: &Call<'_>, name: &OsStr, is_directory: bool) -> Result<()> {
        let place = (call.file, name);
        if !is_directory && self.rename_silly(call, place)?.is_some() {
            return Ok(());
        }
        let flags = if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        self.change_names(call, &[place], None, |backing| {
            fs::unlinkat(backing.descriptor(call.file)?, name, flags)
        })
    }

    pub(super) fn rename(
        &mut self,
        call: &Call<'_>,
        name: &OsStr,
        to: NameIn<'_>,
        flags: RenameFlags,
    ) -> Result<()> {
        let from = (call.file, name);
        self.refuse_silly(call, from)?;
        let replaces = flags.is_empty()
            && self.backing.find(from.0, from.1)?.is_some_and(|(_, moved)| !moved.is_directory());
        let kept = if replaces { self.rename_silly(call, to)? } else { None };
        let moved = self.move_name(call, from, to, flags);
        if moved.is_err()
            && let Some((directory, silly)) = kept.and_then(|file| self.sillies.remove(&(call.client, file)))
        {
            self.move_name(call, (directory, &silly), to, RenameFlags::empty())?;
        }
        moved
    }

    fn move_name(
        &mut self,
        call: &Call<'_>,
        from: NameIn<'_>,
        to: NameIn<'_>,
        flags: RenameFlags,
    ) -> Result<()> {
        self.change_names(call, &[from, to], None, |backing| {
            fs::renameat_with(backing.descriptor(from.0)?, from.1, backing.descriptor(to.0)?, to.1, flags)
        })
    }

    /// Performs an NFS silly rename: if the client has the file open and NFS would preserve it, gives the
    /// file a temporary name instead of unlinking it. Returns the renamed file.
    fn rename_silly(&mut self, call: &Call<'_>, place: NameIn<'_>) -> Result<Option<FileId>> {
        self.refuse_silly(call, place)?;
        let found =
            self.backing.find(place.0, place.1)?.filter(|(entry, _)| self.has_open(call.client, entry.file));
        let Some((Entry { file, .. }, attributes)) = found else { return Ok(None) };
        let Some(silly) = self.world.silly_name(call, file, &attributes) else { return Ok(None) };
        self.move_name(call, place, (place.0, silly.as_ref()), RenameFlags::NOREPLACE)?;
        self.sillies.insert((call.client, file), (place.0, silly.into()));
        Ok(Some(file))
    }

    fn refuse_silly(&mut self, call: &Call<'_>, place: NameIn<'_>) -> Result<()> {
        if self
            .sillies
            .iter()
            .any(|((client, _), (directory, name))| (*client, (*directory, &**name)) == (call.client, place))
        {
            self.world.remark("EBUSY: the file was removed, and is still open".to_owned());
            return Err(Errno::BUSY);
        }
        Ok(())
    }

    /// Removes the call's file if it was silly-renamed and the client no longer has it open.
    pub(super) fn remove_silly(&mut self, call: &Call<'_>) {
        let key = (call.client, call.file);
        if self.sillies.contains_key(&key)
            && !self.has_open(call.client, call.file)
            && let Some((directory, name)) = self.sillies.remove(&key)
            && self
                .backing
                .find(directory, &name)
                .is_ok_and(|found| found.is_some_and(|(entry, _)| entry.file == call.file))
        {
            // If the removal fails, the silly-renamed file remains, as it would on NFS.
            let _ = self.remove(&Call { op: Op::Unlink, file: directory, ..*call }, &name, false);
        }
    }

    /// Runs `change`, which modifies directory entries, and tells the simulation core which files those
    /// entries referred to before. `linked` is a file that gains another hard link.
    fn change_names<T>(
        &mut self,
        call: &Call<'_>,
        places: &[NameIn<'_>],
        linked: Option<FileId>,
        change: impl FnOnce(&mut Backing) -> Result<T>,
    ) -> Result<T> {
        let mut names = Vec::new();
        let mut before = Vec::new();
        let mut relinked = Vec::new();
        for &(directory, name) in places {
            let former = self.backing.find(directory, name)?.map(|(entry, _)| entry);
            if let Some(Entry { file, .. }) = former {
                before.push((file, self.backing.stat(file)?));
            }
            names.push(NameChange {
                directory: (directory, self.backing.stat(directory)?),
                name,
                former,
                present: None,
            });
        }
        if let Some(file) = linked {
            relinked.push((file, self.backing.stat(file)?, true));
        }
        let changed = change(&mut self.backing);
        if changed.is_err() {
            places.iter().for_each(|&(directory, name)| self.world.learn(call, directory, name));
            return changed;
        }
        for name in &mut names {
            name.present =
                self.backing.find(name.directory.0, name.name).ok().flatten().map(|(entry, _)| entry);
        }
        for (file, former) in before {
            if names.iter().all(|name| name.present.is_none_or(|entry| entry.file != file)) {
                self.backing.unname(file, call.now);
                relinked.push((file, former, !former.is_directory() && former.links > 1));
            }
        }
        self.world.names_changed(call, &names, &relinked);
        changed
    }
}
