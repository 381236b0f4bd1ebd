//! Negotiates FUSE capabilities with the kernel when a mount starts.

use eggs_proto::ClusterId;
use fuser::{InitFlags, KernelConfig};

use crate::MoreOptions;
use crate::options::Options;

/// The capabilities to request. They are requested one by one, so that an older kernel can omit some.
///
/// The writeback cache is not requested, because two mounts could not agree on sizes and times.
const WANTED: [InitFlags; 12] = [
    // Names and attributes of a directory in one request, when programs want both.
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_PARALLEL_DIROPS,
    // The mount invalidates cached pages itself, since it knows which version they belong to. Without this
    // flag, the kernel would drop them on every stat of a file that is being written.
    InitFlags::FUSE_EXPLICIT_INVAL_DATA,
    // A link's target never changes, because a different link is a different node.
    InitFlags::FUSE_CACHE_SYMLINKS,
    // Receive `O_TRUNC` with the open, rather than as a separate truncation.
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    InitFlags::FUSE_ASYNC_DIO,
    // This flag stops each write(2) from first asking for `security.capability`. The kernel says when setuid
    // and setgid bits must be cleared, but says nothing about file capabilities, so every write removes
    // those.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_ABORT_ERROR,
    // The kernel checks ACLs. The mount applies the umask itself, because a directory's default ACL replaces
    // the umask.
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_DONT_MASK,
    // Id mapping is only available for mounts that other users may access.
    InitFlags::FUSE_ALLOW_IDMAP,
];

/// Returns the capabilities to request. `locks` is set if the mount handles locks instead of the kernel.
fn wanted(locks: bool, more: MoreOptions) -> impl Iterator<Item = InitFlags> {
    WANTED
        .into_iter()
        .chain(locks.then_some(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS))
        .chain(more.nfs.then_some(InitFlags::FUSE_EXPORT_SUPPORT))
}

/// Maximum size of a write request. This matches one page of the client, and the kernel allows no more by
/// default.
pub(super) const WRITE_BYTES: u32 = 1 << 20;
/// Maximum number of concurrent background requests, such as read-ahead.
const BACKGROUND_REQUESTS_MAX: u16 = 64;

/// The protocol version and capabilities that the kernel offered when the connection started.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Offer {
    /// The minor version, within major version 7 of the protocol.
    pub minor: u32,
    pub flags: u64,
}

impl Offer {
    /// Whether the kernel tells two nodes with one number apart by their generations, as Linux does since
    /// 5.14. Otherwise a program with an open file of a former process could get pages of another version
    /// (MT-19).
    pub(super) fn has_generations(self) -> bool {
        self.minor >= 34
    }

    /// Returns whether the kernel can be told to look a name up again without dropping it. Linux advertises
    /// this since 6.5.
    pub(super) fn can_expire_names(self) -> bool {
        let is_hidden = std::env::var_os("EGGS_TEST_NO_EXPIRE_ONLY").is_some();
        self.flags & InitFlags::FUSE_HAS_EXPIRE_ONLY.bits() != 0 && !is_hidden
    }

    /// Returns whether the kernel forwards sync(2) only to file systems on block devices, as Linux 6.18 to 7.3
    /// do. Earlier kernels do not forward the call at all.
    pub fn syncs_only_block_devices(self) -> bool {
        self.minor >= 45 && self.flags & InitFlags::FUSE_HAS_SYNCFS.bits() == 0
    }

    /// Rebuilds the INIT request that made this offer: a `fuse_in_header` and a `fuse_init_in`.
    pub(super) fn request(self) -> Vec<u8> {
        const INIT: u32 = 26;
        let flags = self.flags | InitFlags::FUSE_INIT_EXT.bits();
        let mut words = [0; 26];
        let length = size_of_val(&words) as u32;
        words[..2].copy_from_slice(&[length, INIT]);
        words[10..15].copy_from_slice(&[7, self.minor, WRITE_BYTES, flags as u32, (flags >> 32) as u32]);
        words.into_iter().flat_map(u32::to_ne_bytes).collect()
    }
}

/// Describes everything that cannot change during the life of a connection. A release that numbers nodes or
/// handles differently must change this string.
pub(crate) fn terms(cluster: ClusterId, options: &Options, more: MoreOptions) -> String {
    let Options { path, at, read_only, allow_other, no_exec, .. } = options;
    let wanted = wanted(more.locks_across_hosts(options), more).collect::<InitFlags>().bits();
    let suid = if more.suid { "suid " } else { "" };
    let dev = if more.dev { "dev " } else { "" };
    format!(
        "{suid}{dev}{wanted} {WRITE_BYTES} {cluster} {} {read_only} {allow_other} {no_exec} {}",
        at.0,
        path.escape_ascii()
    )
}

pub(super) fn negotiate(config: &mut KernelConfig, locks: bool, more: MoreOptions) -> Offer {
    // This process may take over a connection of an earlier release, which has the short form of `setxattr`.
    config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
    // For the same reason, `FUSE_HAS_SYNCFS` is not among the `terms`.
    for wanted in wanted(locks, more).chain([InitFlags::FUSE_HAS_SYNCFS]) {
        if let Err(refused) = config.add_capabilities(wanted) {
            tracing::debug!(?refused, "the kernel lacks a capability");
        }
    }
    // Ignore the results, because both values are within the limits that fuser checks.
    let _ = config.set_max_write(WRITE_BYTES);
    let _ = config.set_max_background(BACKGROUND_REQUESTS_MAX);
    Offer { minor: config.kernel_abi().1, flags: config.capabilities().bits() }
}
