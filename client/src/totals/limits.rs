//! All limits of a directory. [`Quota`](crate::Quota) has only the limits on bytes and files, and cannot be
//! extended with new fields.

use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Time, pb};

use crate::Client;
use crate::error::{ClientError, Result};

/// Limits on a directory and everything below it. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum number of bytes. This field and `files` are the same as in a [`Quota`](crate::Quota).
    pub bytes: Option<u64>,
    pub files: Option<u64>,
    /// Maximum total size of deleted files and old versions. Above this limit, the janitor permanently
    /// removes the oldest ones that no snapshot keeps, regardless of `keep`.
    pub history_bytes: Option<u64>,
    /// Minimum number of parity blocks that writers may choose. Three copies count as 2.
    pub parity_min: Option<u32>,
}

impl Limits {
    #[doc(hidden)]
    pub fn from_wire(quota: pb::Quota) -> Limits {
        let pb::Quota { bytes, files, history_bytes, parity_min, .. } = quota;
        Limits { bytes, files, history_bytes, parity_min }
    }

    #[doc(hidden)]
    pub fn to_wire(self, directory: InodeId) -> pb::Quota {
        let Limits { bytes, files, history_bytes, parity_min } = self;
        pb::Quota { directory: directory.0, bytes, files, history_bytes, parity_min, handed_at: 0 }
    }
}

/// # Limits
impl Client {
    /// Replaces all limits of a directory. [`Usage::limits`](crate::Usage::limits) reports the current
    /// limits.
    pub async fn set_limits(&self, directory: InodeId, limits: Limits) -> Result<()> {
        self.set_limits_since(directory, limits, Time::ZERO).await
    }

    /// Like [`Client::set_limits`], but the limit on history exempts everything created before `handed_at`.
    pub(crate) async fn set_limits_since(
        &self,
        directory: InodeId,
        limits: Limits,
        handed_at: Time,
    ) -> Result<()> {
        // Hosts running earlier versions would ignore the limits on history and parity.
        let are_new = limits.history_bytes.is_some() || limits.parity_min.is_some();
        if are_new && !self.shared.map().has_level_0_4_0 && self.cluster_map().await?.level < LEVEL_0_4_0 {
            let why = "limits on history and redundancy are available once all hosts are upgraded";
            return Err(ClientError::Invalid(why.to_owned()));
        }
        let handed_at = if limits.history_bytes.is_some() { handed_at.0 } else { 0 };
        let op = pb::SetQuota {
            quota: Some(pb::Quota { handed_at, ..limits.to_wire(directory) }),
            sets_all: true,
        };
        self.change(directory, Op::SetQuota(op)).await
    }
}
