//! Publishes a tree and returns a permanent path to it.

use eggs_client::{Publication, PublishError};
use futures_util::future::BoxFuture;

use crate::{ClusterPath, Trees, times};

/// The result of [`Trees::publish`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Published {
    pub publication: Publication,
    /// A path that always refers to this tree, regardless of later publications. It is relative to a mount of
    /// `/`.
    pub fixed_path: Vec<u8>,
}

impl Trees {
    /// Atomically replaces `destination` with `staging`, as described in
    /// [`Client::publish`](eggs_client::Client::publish).
    pub fn publish<'a>(
        &'a self,
        staging: &'a ClusterPath,
        destination: &'a ClusterPath,
    ) -> BoxFuture<'a, Result<Published, PublishError>> {
        Box::pin(async move {
            // Resolve links in the parent, because in a mount a link with an absolute target would lead out
            // of the historical view.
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
