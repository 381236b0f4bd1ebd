//! Moves entries by copying them when the source and the destination are in different access areas (trees
//! with grants), across which an inode cannot be linked.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use eggs_client::internal::Internal;
use eggs_client::{ListOptions, ObjectLock, PUBLISH_PAUSE, Replace};
use eggs_proto::names::{MOVED, MOVER, MOVER_KEY};
use eggs_proto::settings::Setting;
use eggs_proto::{InodeId, Time};

use crate::error::{unless_missing, unless_refused};
use crate::{
    About, ClusterPath, CopyOptions, Differences, Error, RemoveOptions, Result, Trees, UndeleteOptions,
    placeholders,
};

const MOVER_LIFETIME: Duration = Duration::from_secs(30);
const UNFINISHED: &str = "a mount has not finished writing it, so nothing was moved; wait until it is closed, or remove it if that mount has crashed (under .eggs-uploads, it is an incomplete S3 upload)";

/// Returns whether the cluster definitely refused the rename. After other errors, the rename may still take
/// effect.
fn is_refused<T>(placed: &Result<T>) -> bool {
    placed.as_ref().is_err_and(|error| error.refusal().is_some())
}

/// Returns the prefix of the hidden names of copies of `original`.
fn copy_prefix(original: InodeId) -> String {
    format!("{}{original}-", eggs_proto::names::MOVING)
}

impl Trees {
    /// Performs a move that [`Client::rename`](eggs_client::Client::rename) refuses with
    /// [`is_other_area`](eggs_client::ClientError::is_other_area). Like `mv` between filesystems, this copies
    /// and then deletes the original. The copy appears atomically, with all settings of the original
    /// directories.
    ///
    /// Fails without moving anything if a setting cannot be transferred, if a mount is writing a file in the
    /// original, or if the original changed while it was copied. If a directory changes after that, this
    /// fails and both the original and the copy remain.
    pub async fn move_across(&self, from: &ClusterPath, to: &ClusterPath, replace: Replace) -> Result {
        let client = self.client();
        // Drop the caller's observer, so that the move always stops at the first failure.
        let trees = Trees::new(client);
        let found = client.stat(from).await.about(from)?;
        let there = unless_missing(client.stat(to).await).about(to)?;
        if there
            .is_some_and(|there| replace == Replace::Refuse || found.is_directory() || there.is_directory())
        {
            return Err(Error::refused(to, "file exists"));
        }
        if found.is_directory() {
            return self.rename_across(from, to, false, &|| true).await;
        }
        let above = client.directory(&from.parent()).await.about(from)?;
        let into = client.directory(&to.parent()).await.about(to)?;
        let _within = Internal(client).move_within(found.inode, &above, &into).await.about(from)?;
        // This request succeeds only for a regular file under versioning.
        let lock = unless_refused(client.object_lock(from.as_bytes(), None).await).about(from)?;
        if found.is_file() && lock.is_some_and(|lock| lock != ObjectLock::default()) {
            return Err(Error::refused(from, "operation not permitted: the file is locked"));
        }
        let (copy, began) = trees.begin_move(from, found.inode, to).await?;
        let place = async {
            trees.copy_beside(from, &copy, to, began).await?;
            let placed = client.rename(&copy, to, replace).await.about(to);
            if is_refused(&placed) {
                let _ = trees.remove_all(&copy).await;
            }
            placed
        };
        trees.while_alive(&copy, Box::pin(place)).await?;
        // Unlink only the inode that was copied, so that a version saved since the copy was made is not
        // deleted.
        above.unlink_expected(from.name().unwrap_or_default(), found.inode).await.about(from)?;
        trees.remove_leftovers(found.inode, &to.parent()).await;
        Ok(())
    }

    /// Performs [`Trees::move_across`] for a directory, with the semantics of rename(2). If `replaces` is
    /// set, an empty directory at `to` is replaced, unless the move is refused. `is_wanted` is called after
    /// the copy is made, when the move can still be cancelled.
    #[doc(hidden)]
    pub async fn rename_across(
        &self,
        from: &ClusterPath,
        to: &ClusterPath,
        replaces: bool,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result {
        let client = self.client();
        let trees = Trees::new(client);
        let into = client.directory(&to.parent()).await.about(to)?;
        Internal(client).check_handover(from.as_bytes(), Some(into.inode())).await.about(from)?;
        let original = client.resolve(from).await.about(from)?;
        let above = client.directory(&from.parent()).await.about(from)?;
        let _within = Internal(client).move_within(original, &above, &into).await.about(from)?;
        let (copy, began) = trees.begin_move(from, original, to).await?;
        let place = async {
            trees.copy_beside(from, &copy, to, began).await?;
            trees.place_tree(from, &copy, to, replaces, is_wanted).await
        };
        let settings = trees.while_alive(&copy, Box::pin(place)).await?;
        trees.remove_original(from, began, &settings).await?;
        trees.remove_leftovers(original, &to.parent()).await;
        Ok(())
    }

    /// Gives the finished `copy` of the directory `from` its name and the original's settings, or removes it
    /// if that is refused. Returns the kinds of settings that were transferred.
    async fn place_tree(
        &self,
        from: &ClusterPath,
        copy: &ClusterPath,
        to: &ClusterPath,
        replaces: bool,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<BTreeSet<Setting>> {
        let client = self.client();
        let removed = if !is_wanted() {
            Err(Error::refused(from, "the move was cancelled because its caller is no longer waiting"))
        } else if replaces {
            unless_missing(client.rmdir(to).await).about(to)
        } else {
            Ok(None)
        };
        if removed.is_err() {
            // Ignore a cleanup error, because the first failure is more informative.
            let _ = self.remove_all(copy).await;
        }
        let has_removed = removed?.is_some();
        let placed =
            client.hand_over_to_copy(from.as_bytes(), copy.as_bytes(), to.as_bytes()).await.about(to);
        if is_refused(&placed) {
            if has_removed {
                let _ = self.undelete(to, &UndeleteOptions::new()).await;
            }
            let _ = self.remove_all(copy).await;
        }
        placed
    }

    /// Removes from `directory` the copies of `original` that were left by moves whose process was killed.
    /// The original must already be gone, so that no move of it can still succeed. Errors are ignored,
    /// because the move itself is complete.
    async fn remove_leftovers(&self, original: InodeId, directory: &ClusterPath) {
        let client = self.client();
        let Ok(found) = client.directory(directory).await else { return };
        let prefix = copy_prefix(original).into();
        let mut listing = found.list(ListOptions { prefix, ..ListOptions::default() });
        let Ok(Some(leftovers)) = listing.next_page().await else { return };
        for leftover in leftovers {
            // Rename the copy first, so that a move that is still running cannot publish a partly removed
            // copy.
            let taken = directory.join(&[&leftover.name[..], b"-old"].concat());
            if client.rename(directory.join(&leftover.name), &taken, Replace::Refuse).await.is_ok() {
                let _ = self.remove_all(&taken).await;
            }
        }
    }

    /// Checks that no mount is writing in the original. Returns the hidden path for the copy, and the instant
    /// from which the original must not change.
    async fn begin_move(
        &self,
        from: &ClusterPath,
        original: InodeId,
        to: &ClusterPath,
    ) -> Result<(ClusterPath, Time)> {
        let client = self.client();
        if let Some(file) = placeholders::find(self, from).await? {
            return Err(Error::refused(file, UNFINISHED));
        }
        let began = client.now();
        let copy = to.parent().join(format!("{}{}", copy_prefix(original), began.0).as_bytes());
        Ok((copy, began))
    }

    /// Makes a complete copy at the hidden path `copy`, and removes it on failure.
    async fn copy_beside(
        &self,
        from: &ClusterPath,
        copy: &ClusterPath,
        to: &ClusterPath,
        began: Time,
    ) -> Result {
        let client = self.client();
        let copied = async {
            let options =
                CopyOptions { keeps_layouts: true, ..CopyOptions::new().recursive(true).preserve(true) };
            let failures = client.late_failure_count();
            self.copy(from, copy, &options).await?;
            // Flush queued changes, because a client with write delegations on directories may not have sent
            // all parts of the copy yet.
            client.sync().await.about(to)?;
            if client.late_failure_count() != failures {
                return Err(Error::refused(from, "a queued change was rejected while it was being copied"));
            }
            self.check_unchanged(from, began..Time::ZERO, "it was changed while it was being copied").await
        };
        let copied = Box::pin(copied).await;
        if copied.is_err() {
            // Ignore a cleanup error, because the first failure is more informative.
            let _ = self.remove_all(copy).await;
        }
        copied
    }

    /// Runs `work`, which makes the copy and gives it its final name, while holding a liveness key next to
    /// the copy. If this process dies, the janitor removes the copy.
    async fn while_alive<T>(&self, copy: &ClusterPath, work: impl Future<Output = Result<T>>) -> Result<T> {
        let client = self.client();
        let sign = [copy.as_bytes(), MOVER].concat();
        let hold = async {
            client
                .make(&sign)
                .scratch()
                .directory()
                .await?
                .key(MOVER_KEY)?
                .lifetime(MOVER_LIFETIME)
                .hold("")
                .await
        };
        // A full quota or an older cluster may refuse the liveness key. The move also works without that key.
        let guard = hold.await.ok();
        let mut work = std::pin::pin!(work);
        let mut outcome = None;
        if let Some(guard) = guard {
            tokio::select! {
                result = &mut work => outcome = Some(result),
                () = guard.lost() => {}
            }
            let _ = guard.release().await;
        }
        // If a failed move could not remove its copy, keep the key's directory, so that the janitor finds it.
        let has_failed = outcome.as_ref().is_some_and(Result::is_err);
        if !has_failed || client.stat(copy).await.is_err_and(|error| error.refusal().is_some()) {
            let _ = client.rmdir(&sign).await;
        }
        match outcome {
            Some(result) => result,
            None => work.await,
        }
    }

    /// Removes the original of a moved directory. Copying started at `began`, and `settings` have been
    /// transferred to the copy.
    async fn remove_original(&self, from: &ClusterPath, began: Time, settings: &BTreeSet<Setting>) -> Result {
        const CHANGED: &str = "the copy and its settings are in place, but the original was changed in the meantime, so it was not removed";
        if !settings.contains(&Setting::Mount) && !settings.contains(&Setting::AccessKeyRoot) {
            self.check_unchanged(from, began..Time::ZERO, CHANGED).await?;
            return self.remove_all(from).await;
        }
        // Mounts and gateways keep using the original until they notice that it has left its path.
        let away = from.parent().join(format!("{MOVED}{}", began.0).as_bytes());
        self.client().rename(from, &away, Replace::Refuse).await.about(from)?;
        let renamed = self.client().at(Time::ZERO).lookup(&away).await.about(&away)?.created_at;
        tokio::time::sleep(PUBLISH_PAUSE).await;
        self.check_unchanged(from, began..Time(renamed.0.saturating_sub(1)), &format!("{CHANGED} as {away}"))
            .await?;
        self.check_unchanged(&away, renamed..Time::ZERO, CHANGED).await?;
        self.remove_all(&away).await
    }

    /// Fails with the message `otherwise` if the tree changed in the period `during`. If the end of the
    /// period is unset, it means now.
    async fn check_unchanged(&self, path: &ClusterPath, during: Range<Time>, otherwise: &str) -> Result {
        // Placeholders (new files that a mount has not published yet) do not appear in history. Look for them
        // before the diff, so that one that is published between the two checks shows up in the diff.
        if during.end.is_unset() && placeholders::find(self, path).await?.is_some() {
            return Err(Error::refused(path, otherwise));
        }
        if self.diff(path, during.start, during.end).await? == Differences::default() {
            Ok(())
        } else {
            Err(Error::refused(path, otherwise))
        }
    }

    async fn remove_all(&self, path: &ClusterPath) -> Result {
        Ok(self.remove(path, &RemoveOptions::new().recursive(true)).await.map(drop)?)
    }
}
