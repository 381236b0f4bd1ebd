//! The public types for directory usage, and the call that sets quotas.

use bytes::Bytes;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Time, pb};

use super::limits::Limits;
use crate::Client;
use crate::error::Result;

/// The usage in and below a directory. Sizes are logical file sizes: they exclude redundancy, and count once
/// for each name or copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// Number of living entries other than directories and symbolic links.
    pub files: u64,
    pub symlinks: u64,
    pub directories: u64,
    pub bytes: u64,
    /// Number of deleted files and old versions that are still kept.
    pub past_files: u64,
    /// The space that the history uses. A [`Census`](crate::Census) only estimates it as the sum of the logical
    /// sizes. `eggs_trees` measures it, and takes into account that versions share data.
    pub past_bytes: u64,
    /// The part of `past_bytes` that a purge would not free, because snapshots or object locks keep it. The
    /// estimate of a census has only the part whose retention had ended at the garbage collector's last scan.
    pub snapshot_bytes: u64,
    /// Whether `past_bytes` and `snapshot_bytes` are estimates, in whole or in part.
    pub is_history_estimated: bool,
    /// The time of the last deletion or replacement. `changed_at` is the time of the last change to a name or
    /// to a file's attributes. Each is unset if there was no such event.
    pub deleted_at: Time,
    pub changed_at: Time,
    /// The directory's own quota.
    pub quota: Quota,
    /// The directory's own quota, together with its limits on history and redundancy.
    pub limits: Limits,
    /// Number of directories in the tree that have a quota, including this directory.
    pub quotas: u64,
    /// Whether the values are the stored totals, which may be missing recent changes
    /// ([`Client::census_within`]).
    pub is_stored: bool,
    /// The instant up to which stored totals include every change. Unset if it is unknown, or if the totals
    /// are exact.
    pub current_to: Time,
}

/// Limits on the living contents in and below a directory. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Quota {
    pub bytes: Option<u64>,
    /// Maximum number of entries, as counted by [`Usage::entries`].
    pub files: Option<u64>,
}

/// The usage of a subdirectory.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChildUsage {
    pub name: Bytes,
    pub inode: InodeId,
    /// Whether the subdirectory is deleted, and so contains only history. Several deleted directories may
    /// have the same name.
    pub is_deleted: bool,
    pub usage: Usage,
}

impl Usage {
    pub(crate) fn of(totals: pb::Totals, quota: Option<pb::Quota>) -> Usage {
        let pb::Totals { files, symlinks, directories, bytes, past_files, past_bytes, quotas, .. } = totals;
        let quota = quota.unwrap_or_default();
        Usage {
            files,
            symlinks,
            directories,
            bytes,
            past_files,
            past_bytes,
            snapshot_bytes: totals.pinned_bytes.min(past_bytes),
            is_history_estimated: past_files > 0,
            deleted_at: Time(totals.deleted_at),
            changed_at: Time(totals.changed_at),
            quota: Quota { bytes: quota.bytes, files: quota.files },
            limits: Limits::from_wire(quota),
            quotas,
            is_stored: false,
            current_to: Time::ZERO,
        }
    }

    /// Returns the total number of living files, symbolic links and directories.
    pub fn entries(&self) -> u64 {
        self.files.saturating_add(self.symlinks).saturating_add(self.directories)
    }
}

/// # Quotas
impl Client {
    /// Sets the quota of a directory, or removes it if `Quota` has no limits. The quota may be lower than the
    /// current usage. The other [`Limits`] stay unchanged.
    pub async fn set_quota(&self, directory: InodeId, Quota { bytes, files }: Quota) -> Result<()> {
        let quota = Some(pb::Quota { directory: directory.0, bytes, files, ..Default::default() });
        self.change(directory, Op::SetQuota(pb::SetQuota { quota, ..Default::default() })).await
    }
}
