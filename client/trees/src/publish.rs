//! Publishes a tree, and names it by a path that never changes.

use eggs_client::{Publication, PublishError};
use futures_util::future::BoxFuture;

use crate::{ClusterPath, Trees, times};

/// What [`Trees::publish`] has done.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Published {
    pub publication: Publication,
    /// Leads to the new tree, whatever is published later. It is relative to a mount of `/`.
    pub fixed_path: Vec<u8>,
}

impl Trees {
    /// Puts `staging` in the place of `destination` atomically, as
    /// [`Client::publish`](eggs_client::Client::publish) describes.
    pub fn publish<'a>(
        &'a self,
        staging: &'a ClusterPath,
        destination: &'a ClusterPath,
    ) -> BoxFuture<'a, Result<Published, PublishError>> {
        Box::pin(async move {
            // In a mount, a link with an absolute target would lead out of the past.
            let above = self.client.real_path(destination.parent().as_bytes()).await;
            let above = above.ok().and_then(|above| ClusterPath::parse(&above).ok());
            let real = above.zip(destination.name()).map(|(above, name)| above.join(name));
            let publication = self.client.publish(staging, destination).await?;
            let at = times::rfc3339(publication.at);
            let real = real.as_ref().unwrap_or(destination);
            Ok(Published { publication, fixed_path: [b".eggs/at/", at.as_bytes(), real.as_bytes()].concat() })
        })
    }
}
