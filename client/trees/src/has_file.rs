//! Checks whether a tree contains any file. Exports and followers use this so that they never propagate the
//! loss of all files.

use eggs_client::{ListOptions, Result, View};
use eggs_proto::InodeId;
use futures_util::future::BoxFuture;

/// Returns whether there is a regular file below `top`. Lists directories until one is found.
pub fn has_file(view: &View, top: InodeId) -> BoxFuture<'_, Result<bool>> {
    Box::pin(async move {
        let mut waiting = vec![top];
        while let Some(directory) = waiting.pop() {
            let mut listing = view.list_inode(directory, ListOptions::default());
            while let Some(page) = listing.next_page().await? {
                if page.iter().any(|entry| entry.target.is_file()) {
                    return Ok(true);
                }
                waiting.extend(page.iter().map(|entry| entry.target).filter(|inode| inode.is_directory()));
            }
        }
        Ok(false)
    })
}
