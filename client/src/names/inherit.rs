//! Finds the file or directory from which a new entry inherits its permissions. `eggs_proto::properties` has
//! the rules.

use eggs_proto::Time;
use eggs_proto::properties::Permissions;
use futures_util::future::BoxFuture;

use crate::Directory;
use crate::error::Result;
use crate::types::{Metadata, Replace};

impl Metadata {
    #[doc(hidden)]
    pub fn permissions(&self) -> Permissions {
        Permissions { mode: self.mode, uid: self.uid, gid: self.gid, xattrs: self.xattrs.clone() }
    }
}

impl Directory {
    /// Returns the metadata of the regular file that a new file would replace, or of this directory if there
    /// is none. This usually takes one request.
    #[doc(hidden)]
    pub fn inherited_from<'a>(&'a self, name: &'a [u8], replace: Replace) -> BoxFuture<'a, Result<Metadata>> {
        Box::pin(async move {
            let (name, what) = self.checked(name)?;
            if replace == Replace::File
                && let Some(found) = self
                    .at(Time::ZERO)
                    .reach(vec![name], false)
                    .await
                    .map_err(|error| error.on(&what))?
                    .metadata
                && (found.is_file() || found.inode == self.inode)
            {
                return Ok(found);
            }
            self.client.stat_inode(self.inode).await.map_err(|error| error.on(what))
        })
    }
}
