//! Moves to a directory in other areas, where an inode cannot get a name.

use eggs_client::Replace;
use eggs_proto::Time;

use crate::error::unless_missing;
use crate::{About, ClusterPath, CopyOptions, Differences, Error, RemoveOptions, Result, Trees};

impl Trees {
    /// Does what [`Client::rename`](eggs_client::Client::rename) refuses with [`is_other_area`](eggs_client::ClientError::is_other_area),
    /// as `mv` does between filesystems: it copies, and then deletes the original. The copy appears whole. If the original has changed
    /// meanwhile, this fails and nothing is moved.
    pub async fn move_across(&self, from: &ClusterPath, to: &ClusterPath, replace: Replace) -> Result {
        // These stop at the first failure, whatever the observer would go on after.
        let (client, trees) = (self.client(), Trees::new(self.client()));
        let (found, there) =
            (client.stat(from).await.about(from)?, unless_missing(client.stat(to).await).about(to)?);
        client.check_not_granted(found.inode, &from.to_string()).await.about(from)?;
        if there
            .is_some_and(|there| replace == Replace::Refuse || found.is_directory() || there.is_directory())
        {
            return Err(Error::refused(to, "file exists"));
        }
        let began = client.now();
        let (copy, all) = (
            to.parent().join(format!(".eggs-moving-{}", began.0).as_bytes()),
            RemoveOptions::new().recursive(true),
        );
        let place = async {
            trees.copy(from, &copy, &CopyOptions::new().recursive(true).preserve(true)).await?;
            if trees.diff(from, began, Time::ZERO).await? != Differences::default() {
                return Err(Error::refused(from, "it was changed while it was copied"));
            }
            client.rename(copy.as_bytes(), to.as_bytes(), replace).await.about(to)
        };
        if let Err(error) = place.await {
            // The first failure says more.
            let _ = trees.remove(&copy, &all).await;
            return Err(error);
        }
        Ok(trees.remove(from, &all).await.map(drop)?)
    }
}
