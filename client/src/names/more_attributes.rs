//! Extended attributes and other attributes that a new file or directory gets in addition to
//! [`NewAttributes`](crate::NewAttributes).
//!
//! They are normally set atomically with the name. Hosts running earlier versions ignore them, so while the
//! cluster has such hosts, they are set in a separate request right after the name is created.

use std::ops::Range;

use eggs_proto::limits::{NUMBER_END, NUMBERS_TAKEN};
use eggs_proto::{InodeId, ShardId, Time, pb};

use crate::Client;
use crate::error::{ClientError, Result};
use crate::types::{AttributeChanges, MoreAttributes};

/// Additional attributes of a new file or directory, split by when they are set.
#[derive(Debug, Default)]
pub(crate) struct ExtraAttributes {
    pub with_name: Option<pb::MoreAttributes>,
    pub afterwards: Option<pb::MoreAttributes>,
}

impl ExtraAttributes {
    /// Makes the shard copy the mode, owner and ACL from the file that is replaced, as of the instant of
    /// replacement.
    pub fn inherit_permissions(&mut self) {
        self.with_name.get_or_insert_default().set_inheritance(pb::Inheritance::Permissions);
    }
}

impl Client {
    /// Allocates a range of unique numbers, for [`MoreAttributes::identity`] of files that a program handles
    /// before they are published.
    #[doc(hidden)]
    pub async fn take_numbers(&self) -> Result<Range<u64>> {
        let op = pb::write_op::Op::TakeNumbers(pb::TakeNumbers {});
        match self.shared.shard_write(ShardId(0), vec![op]).await?.pop().and_then(|taken| taken.result) {
            Some(pb::write_result::Result::Numbers(pb::NumbersReply { first })) if first < NUMBER_END => {
                Ok(first..first + NUMBERS_TAKEN)
            }
            Some(pb::write_result::Result::Error(error)) => {
                Err(ClientError::from_shard(&error, "allocating ids for new files"))
            }
            _ => Err(ClientError::other_reply("write")),
        }
    }

    /// Decides whether `given` is set together with the name or afterwards. `exists` means that the file was
    /// started earlier, possibly without these attributes.
    pub(crate) fn more(&self, given: MoreAttributes, exists: bool) -> ExtraAttributes {
        if given == MoreAttributes::default() {
            return ExtraAttributes::default();
        }
        let given = to_wire(given);
        if !exists && self.shared.map().has_level_past {
            ExtraAttributes { with_name: Some(given), afterwards: None }
        } else {
            ExtraAttributes { with_name: None, afterwards: Some(given) }
        }
    }

    /// Sets the attributes that a file or directory did not get together with its name.
    pub(crate) async fn set_deferred_attributes(
        &self,
        file: InodeId,
        more: Option<pb::MoreAttributes>,
    ) -> Result<()> {
        let Some(pb::MoreAttributes { atime, xattrs, .. }) = more else { return Ok(()) };
        let changes = AttributeChanges {
            atime: atime.map(Time),
            set_xattrs: xattrs.into_iter().map(|xattr| (xattr.name, xattr.value)).collect(),
            ..AttributeChanges::default()
        };
        self.set_attributes_inode(file, changes).await
    }
}

fn to_wire(MoreAttributes { atime, born_at, mut xattrs, identity }: MoreAttributes) -> pb::MoreAttributes {
    xattrs.sort_by(|(a, _), (b, _)| a.cmp(b));
    let xattr = |(name, value)| pb::ExtendedAttribute { name, value };
    pb::MoreAttributes {
        atime: atime.map(|time| time.0),
        born_at: born_at.map(|time| time.0),
        xattrs: xattrs.into_iter().map(xattr).collect(),
        identity,
        scratch: false,
        inheritance: if identity == 0 { pb::Inheritance::Unspecified } else { pb::Inheritance::Nothing }
            .into(),
    }
}
