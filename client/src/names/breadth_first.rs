//! Walks a tree breadth first, for work that needs directories in the order of their depth. The walker of
//! `eggs-trees` goes depth first.

use futures_util::{StreamExt, stream};

use crate::error::Result;

/// The number of directories that are processed concurrently.
pub(crate) const CONCURRENT_DIRECTORIES: usize = 16;

/// Visits up to `most` directories, stopping at the first error. `enter` returns a result for one directory,
/// and its subdirectories. `found` receives each result with its depth.
pub async fn walk_levels<D, T, F: Future<Output = Result<(T, Vec<D>)>>>(
    mut level: Vec<D>,
    mut most: usize,
    enter: impl Fn(D) -> F,
    mut found: impl FnMut(usize, T),
) -> Result<()> {
    let mut depth = 0;
    while !level.is_empty() {
        most = most.saturating_sub(level.len());
        let entered = stream::iter(std::mem::take(&mut level)).map(&enter);
        let mut entered = entered.buffer_unordered(CONCURRENT_DIRECTORIES);
        while let Some((result, below)) = entered.next().await.transpose()? {
            found(depth, result);
            level.extend(below);
            level.truncate(most);
        }
        depth += 1;
    }
    Ok(())
}
