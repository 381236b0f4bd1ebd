//! What programs learn of totals, and how they set quotas.

use bytes::Bytes;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Time, pb};

use super::limits::Limits;
use crate::Client;
use crate::error::Result;

/// What is in a directory and below it. Sizes are those of files as they are read: without redundancy, and once for each name or copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// All that lives, but for directories and symbolic links.
    pub files: u64,
    pub symlinks: u64,
    pub directories: u64,
    pub bytes: u64,
    /// Deleted files and old versions that are still kept.
    pub past_files: u64,
    pub past_bytes: u64,
    /// The part of `past_bytes` that only snapshots kept when the collector last looked.
    pub snapshot_bytes: u64,
    /// The last deletion or replacement, and the last change of a name or of a file's attributes. Unset if there was none.
    pub deleted_at: Time,
    pub changed_at: Time,
    /// The directory's own quota.
    pub quota: Quota,
    /// The same, with its limits on history and redundancy.
    pub limits: Limits,
    /// How many directories have one, this one included.
    pub quotas: u64,
    /// These are the stored totals, which may lack recent changes ([`Client::census_within`]).
    pub is_stored: bool,
    /// Stored totals have every change up to this instant. Unset if that is not known, or if they are exact.
    pub current_to: Time,
}

/// Limits what lives in a directory and below it. `None` is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Quota {
    pub bytes: Option<u64>,
    /// Counts [`Usage::entries`].
    pub files: Option<u64>,
}

/// A directory in another one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChildUsage {
    pub name: Bytes,
    pub inode: InodeId,
    /// A deleted directory has only past. Several of them may have one name.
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
            deleted_at: Time(totals.deleted_at),
            changed_at: Time(totals.changed_at),
            quota: Quota { bytes: quota.bytes, files: quota.files },
            limits: Limits::from_wire(quota),
            quotas,
            is_stored: false,
            current_to: Time::ZERO,
        }
    }

    /// Living files, symbolic links and directories together.
    pub fn entries(&self) -> u64 {
        self.files.saturating_add(self.symlinks).saturating_add(self.directories)
    }
}

/// # Quotas
impl Client {
    /// Sets the quota of a directory. One without limits removes it. It may be below what the directory holds already.
    /// The other [`Limits`] stay.
    pub async fn set_quota(&self, directory: InodeId, Quota { bytes, files }: Quota) -> Result<()> {
        let quota = Some(pb::Quota { directory: directory.0, bytes, files, ..Default::default() });
        self.change(directory, Op::SetQuota(pb::SetQuota { quota, ..Default::default() })).await
    }
}
