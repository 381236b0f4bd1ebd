//! Arithmetic on totals, and the quotas that limit them.

use crate::pb::{Policies, Quota, Retention, Totals};
use crate::{InodeId, retention};

impl Totals {
    /// Returns the totals of a file or symlink that has not been deleted. For a directory, returns the totals
    /// of an empty one.
    pub fn of(inode: InodeId, size: u64) -> Totals {
        match inode {
            _ if inode.is_directory() => Totals::default(),
            _ if inode.is_symlink() => Totals { symlinks: 1, ..Totals::default() },
            _ => Totals { files: 1, bytes: size, ..Totals::default() },
        }
    }

    /// Returns what an inode with these totals contributes to the directory whose entry owns it.
    #[must_use]
    pub fn as_entry(self, inode: InodeId, is_dead: bool) -> Totals {
        if !is_dead {
            return Totals {
                directories: self.directories.wrapping_add(inode.is_directory().into()),
                ..self
            };
        }
        // The contents of a hard link stay alive through its other names. Once the last name is gone, the
        // link's shard reports them as history.
        let bytes = if inode.is_link() { 0 } else { self.bytes };
        Totals {
            past_files: self.past_files.wrapping_add(self.files).wrapping_add(self.symlinks),
            past_bytes: self.past_bytes.wrapping_add(bytes),
            pinned_bytes: self.pinned_bytes,
            changed_at: self.changed_at,
            deleted_at: self.deleted_at,
            ..Totals::default()
        }
    }

    pub fn add(&mut self, other: &Totals) {
        self.combine(other, u64::wrapping_add);
        self.changed_at = self.changed_at.max(other.changed_at);
        self.deleted_at = self.deleted_at.max(other.deleted_at);
    }

    /// Reverts an addition. The timestamps are left unchanged.
    pub fn subtract(&mut self, other: &Totals) {
        self.combine(other, u64::wrapping_sub);
    }

    fn combine(&mut self, other: &Totals, with: fn(u64, u64) -> u64) {
        self.files = with(self.files, other.files);
        self.symlinks = with(self.symlinks, other.symlinks);
        self.directories = with(self.directories, other.directories);
        self.bytes = with(self.bytes, other.bytes);
        self.past_files = with(self.past_files, other.past_files);
        self.past_bytes = with(self.past_bytes, other.past_bytes);
        self.pinned_bytes = with(self.pinned_bytes, other.pinned_bytes);
        self.quotas = with(self.quotas, other.quotas);
    }

    /// Returns only the totals that a recount of the entries can verify.
    #[must_use]
    pub fn countable(self) -> Totals {
        Totals { pinned_bytes: 0, changed_at: 0, deleted_at: 0, ..self }
    }

    /// Returns the number of entries that count against a file quota.
    pub fn entries(&self) -> u64 {
        self.files.saturating_add(self.symlinks).saturating_add(self.directories)
    }
}

/// Returns the quotas in these policies, nearest first.
pub fn quotas(policies: &Policies) -> &[Quota] {
    policies.retention.as_ref().map_or(&[], |retention| &retention.quotas)
}

/// Sets the quota among a directory's own policies, or removes it if it has no limits.
pub fn set_quota(own: &mut Policies, quota: Quota) {
    let has_limits = quota != Quota { directory: quota.directory, ..Quota::default() };
    let new = Vec::from_iter(has_limits.then_some(quota));
    if quotas(own) != new {
        let retention = Retention { quotas: new, ..retention::own(own).unwrap_or_default() };
        own.retention = (retention != Retention::default()).then_some(retention);
    }
}
