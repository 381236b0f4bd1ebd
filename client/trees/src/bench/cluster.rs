//! The benchmark operations, implemented with the client library.

use eggs_client::{Directory, Replace};

use super::contents::{BenchContents, compare};
use super::{BenchOperation, BenchStep};
use crate::{About, ClusterPath, PurgeOnly, PurgeOptions, RemoveOptions, Result, Trees};

/// Runs one benchmark operation in `directory`, whose path is `path`.
pub(super) async fn run(
    directory: &Directory,
    path: &ClusterPath,
    work: &BenchOperation,
    contents: &mut BenchContents,
) -> Result {
    work.check_not_stopped()?;
    let name = work.name();
    let path = &path.join(name.as_bytes());
    match work.step {
        BenchStep::WriteLarge => {
            let mut writer = directory.make(name).size_hint(work.bytes).writer().await.about(path)?;
            for chunk in work.chunks() {
                let (offset, length) = chunk?;
                writer.write(contents.of(work.file, offset, length)).await.about(path)?;
            }
            writer.finish().await.map(drop).about(path)
        }
        BenchStep::WriteSmall => {
            let bytes = contents.of(work.file, 0, work.bytes as usize).to_vec();
            directory.make(name).file(bytes).await.map(drop).about(path)
        }
        BenchStep::ReadLarge | BenchStep::ReadSmall => {
            let reader = directory.open(name).await.about(path)?;
            compare(reader.size(), work.bytes, path)?;
            for chunk in work.chunks() {
                let (offset, length) = chunk?;
                let read = reader.read_at(offset, length).await.about(path)?;
                compare(&read[..], contents.of(work.file, offset, length), path)?;
            }
            Ok(())
        }
        BenchStep::Stat => directory.lookup(name).await.map(drop).about(path),
        BenchStep::Rename => {
            directory.rename(name, work.new_name(), Replace::Refuse).await.map(drop).about(path)
        }
        BenchStep::Remove => directory.unlink(work.new_name()).await.about(path),
    }
}

/// Removes the directory of a run, and returns whether its files were purged.
///
/// The directory itself is not purged, because its parent could then no longer be listed as of earlier
/// instants.
pub(super) async fn clean(trees: &Trees, path: &ClusterPath) -> Result<bool> {
    let directory = trees.client.directory(path).await.about(path)?;
    let mut listing = directory.list(eggs_client::ListOptions::default());
    while let Some(page) = listing.next_page().await.about(path)? {
        // Ignore errors: `remove` below tries again, and reports what fails.
        directory.unlink_many(page.into_iter().map(|entry| entry.name).collect()).await;
    }
    let is_purged = trees.purge(path, &PurgeOptions::new().only(Some(PurgeOnly::Below))).await.is_ok();
    trees.remove(path, &RemoveOptions::new().recursive(true)).await?;
    Ok(is_purged)
}
