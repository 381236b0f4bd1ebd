//! Attributes that a new file inherits from the file it replaces, in the step that publishes it (ADR 0059).
//!
//! The writer has already looked at the old file, but a `chmod` may have happened since, and 0.3.0 mounts do
//! not know the rules. A file on another shard cannot be read here, so in that case the writer's attributes
//! are kept.

use eggs_machine::TableError;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::properties::{self, Permissions, Xattrs};
use eggs_proto::{InodeId, pb, xattrs};

use crate::context::ApplyContext;
use crate::schema;

impl ApplyContext<'_, '_> {
    /// Corrects the attributes that a writer has given to a new file, according to the current attributes of
    /// the file that it replaces.
    pub fn inherit(
        &self,
        replaced: InodeId,
        attributes: &mut pb::NewAttributes,
        more: &mut pb::MoreAttributes,
    ) -> Result<(), TableError> {
        if self.meta().level < LEVEL_0_4_0 || replaced.shard() != self.shard {
            return Ok(());
        }
        match more.inheritance() {
            pb::Inheritance::Permissions => {
                let Some(kept) = self.permissions_of(replaced)?.map(Permissions::of_replacement) else {
                    return Ok(());
                };
                let mut all = pairs(&more.xattrs);
                kept.give_to(&mut all);
                // A mode must not be inherited without its ACL, which may exceed the size limit.
                if let Ok(all) = xattrs::of_new(&stored(all)) {
                    more.xattrs = all;
                    *attributes =
                        pb::NewAttributes { mode: kept.mode, uid: kept.uid, gid: kept.gid, ..*attributes };
                }
            }
            pb::Inheritance::Unspecified if more.identity != 0 => {
                let mut all = pairs(&more.xattrs);
                properties::drop_notes(&mut all);
                more.xattrs = stored(all);
            }
            pb::Inheritance::Unspecified | pb::Inheritance::Nothing => {}
        }
        Ok(())
    }

    /// Returns the permissions of a regular file.
    fn permissions_of(&self, inode: InodeId) -> Result<Option<Permissions>, TableError> {
        let file = self.behind_link(inode)?;
        let row: Option<pb::FileRow> = schema::get(&*self.tx, &schema::file_key(file))?;
        let row = row.filter(|_| file.is_file() && !file.is_link());
        Ok(row.map(|row| Permissions {
            mode: row.mode,
            uid: row.uid,
            gid: row.gid,
            xattrs: pairs(&row.xattrs),
        }))
    }
}

pub(crate) fn pairs(xattrs: &[pb::ExtendedAttribute]) -> Xattrs {
    xattrs.iter().map(|xattr| (xattr.name.clone(), xattr.value.clone())).collect()
}

pub(crate) fn stored(xattrs: Xattrs) -> Vec<pb::ExtendedAttribute> {
    xattrs.into_iter().map(|(name, value)| pb::ExtendedAttribute { name, value }).collect()
}
