//! The FUSE connection to the kernel, which outlives a mount process as long as its
//! [service manager](crate::process::manager) has the device open.
//!
//! Processes never read requests from that device itself, only from clones of it. When a process dies, the
//! kernel fails the requests that it had read with ECONNABORTED, and the others wait for the next process
//! (MT-18). No request is sent again, since it may already have been carried out.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;

use eggs_mount_core::numbers::Incarnation;
use eggs_mount_point::Mounted;
use rustix::fs::MemfdFlags;
use rustix::ioctl::{Setter, opcode};
use rustix::mount::MountFlags;

use super::init::{Offer, WRITE_BYTES};
use crate::options::Options;

/// Maximum size of the notes that are passed to the next mount process. They contain registry addresses, a
/// path and some numbers.
const NOTES_BYTES_MAX: usize = 64 << 10;
/// The kernel only hands a request to a buffer that is large enough for the longest write and its headers.
const REQUEST_BYTES_MAX: usize = 2 * WRITE_BYTES as usize;
/// Maximum number of waiting requests that are refused at a time.
const REFUSED_MAX: usize = 1 << 16;

/// A FUSE connection, with the state that the next process needs to take it over.
#[derive(Debug)]
pub(crate) struct FuseConnection {
    device: File,
    /// An in-memory file with `INCARNATION MINOR FLAGS NUMBER TERMS`, as described by the other fields. Only
    /// the first word ever changes. In an exported mount, zeros and the [`KeptSlots`] follow.
    notes: File,
    /// The sequence number (incarnation) of the last mount process that has answered requests on this
    /// connection.
    pub incarnation: Incarnation,
    pub offer: Offer,
    /// The device number of the connection's mounts.
    pub number: String,
    /// A description of what was mounted and with which options. A process whose own description differs
    /// cannot take over the connection.
    pub terms: String,
}

/// An array of numbers that outlives a mount process together with its connection. The array is in memory, so
/// accessing it never blocks (MT-7).
#[derive(Debug)]
pub(crate) struct KeptSlots(File);

impl KeptSlots {
    pub fn read(&self) -> io::Result<Vec<u64>> {
        let mut bytes = vec![0; self.0.metadata()?.len().saturating_sub(KeptSlots::offset(0)) as usize];
        self.0.read_exact_at(&mut bytes, KeptSlots::offset(0))?;
        Ok(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect())
    }

    pub fn write(&self, slot: usize, value: u64) -> io::Result<()> {
        self.0.write_all_at(&value.to_le_bytes(), KeptSlots::offset(slot))
    }

    fn offset(slot: usize) -> u64 {
        (NOTES_BYTES_MAX + slot * size_of::<u64>()) as u64
    }
}

impl FuseConnection {
    pub(super) fn new(
        device: OwnedFd,
        offer: Offer,
        number: &str,
        terms: &str,
    ) -> io::Result<FuseConnection> {
        let notes = File::from(rustix::fs::memfd_create("eggsfs", MemfdFlags::CLOEXEC)?);
        let (incarnation, Offer { minor, flags }) = (Incarnation::default(), offer);
        notes.write_all_at(format!("{:05} {minor} {flags} {number} {terms}", incarnation.0).as_bytes(), 0)?;
        let number = number.to_owned();
        let terms = terms.to_owned();
        Ok(FuseConnection { device: device.into(), notes, incarnation, offer, number, terms })
    }

    /// Reconstructs a connection from the descriptors that a service manager has kept.
    pub fn of(kept: Vec<OwnedFd>) -> Option<FuseConnection> {
        let is_device = |file: &File| file.metadata().is_ok_and(|found| found.file_type().is_char_device());
        let (mut devices, mut others): (Vec<_>, Vec<_>) =
            kept.into_iter().map(File::from).partition(is_device);
        let device = devices.pop()?;
        let notes = others.pop()?;
        let mut text = vec![0; NOTES_BYTES_MAX];
        let length = notes.read_at(&mut text, 0).ok()?;
        let mut words = std::str::from_utf8(&text[..length]).ok()?.trim_end_matches('\0').splitn(5, ' ');
        let incarnation = Incarnation(words.next()?.parse().ok()?);
        let offer = Offer { minor: words.next()?.parse().ok()?, flags: words.next()?.parse().ok()? };
        let number = words.next()?.to_owned();
        let terms = words.next()?.to_owned();
        Some(FuseConnection { device, notes, incarnation, offer, number, terms })
    }

    /// Returns the descriptors that a service manager must keep. The device comes first.
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.device.as_fd(), self.notes.as_fd()]
    }

    /// Records the sequence number (incarnation) of a new mount process. Must be called before that process
    /// gives the kernel any node number or handle.
    pub fn begin_incarnation(&mut self, incarnation: Incarnation) -> io::Result<()> {
        self.incarnation = incarnation;
        self.notes.write_all_at(format!("{:05}", incarnation.0).as_bytes(), 0)
    }

    pub(super) fn kept_slots(&self) -> io::Result<KeptSlots> {
        self.notes.try_clone().map(KeptSlots)
    }

    /// Returns false if the connection's last mount is gone, or if the connection was aborted.
    pub fn is_alive(&self) -> bool {
        self.events() & libc::POLLERR == 0
    }

    /// Returns whether the mount at `mountpoint` has this connection's device number.
    pub fn is_at(&self, mountpoint: &Path) -> bool {
        Mounted::at(mountpoint).ok().flatten().is_some_and(|mounted| mounted.is_of_connection(&self.number))
    }

    /// Whether the kernel has requests that no process has read.
    pub fn has_unread(&self) -> bool {
        self.events() == libc::POLLIN
    }

    fn events(&self) -> i16 {
        let mut polled = libc::pollfd { fd: self.device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: the pointer is to one `pollfd`, as the count says.
        unsafe { libc::poll(&raw mut polled, 1, 0) };
        polled.revents
    }

    /// Opens a clone of the device to read requests from. `flags` are passed to open(2).
    pub(super) fn clone_device(&self, flags: i32) -> io::Result<File> {
        const CLONE: rustix::ioctl::Opcode = opcode::read::<u32>(229, 0);
        let clone = File::options().read(true).write(true).custom_flags(flags).open("/dev/fuse")?;
        let original = self.device.as_raw_fd().cast_unsigned();
        // SAFETY: FUSE_DEV_IOC_CLONE reads one `u32`.
        unsafe { rustix::ioctl::ioctl(&clone, Setter::<CLONE, u32>::new(original)) }?;
        Ok(clone)
    }

    /// Fails the unread requests with ECONNABORTED, because no mount process will start soon to answer them.
    pub fn refuse_unread(&self) {
        if !self.has_unread() {
            return;
        }
        let Ok(mut clone) = self.clone_device(libc::O_NONBLOCK) else { return };
        let mut request = vec![0; REQUEST_BYTES_MAX];
        let count = (0..REFUSED_MAX).take_while(|_| clone.read(&mut request).is_ok()).count();
        tracing::warn!(count, "no process serves the mount, so requests are refused");
    }

    /// Remounts a connection that has stayed alive only through copies of its mount. This needs Linux 5.15
    /// and permission to call mount(2).
    pub fn mount_again(&self, mountpoint: &Path, options: &Options) -> io::Result<()> {
        let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
        flags.set(MountFlags::RDONLY, options.read_only);
        flags.set(MountFlags::NOEXEC, options.no_exec);
        // The kernel requires these options, but keeps the values from the first mount.
        let words =
            CString::new(format!("fd={},rootmode=40000,user_id=0,group_id=0", self.device.as_raw_fd()))?;
        Ok(rustix::mount::mount(&options.source, mountpoint, "fuse", flags, words.as_c_str())?)
    }
}
