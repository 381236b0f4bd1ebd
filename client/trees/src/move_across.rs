//! Moves to a directory in other areas, where an inode cannot get a name.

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

/// The key of a mover would cost more than the copy of a shorter file.
const BRIEF_BYTES: u64 = 1 << 20;
const MOVER_LIFETIME: Duration = Duration::from_secs(30);
const UNFINISHED: &str = "a mount has not finished writing it, so nothing is moved; wait until it is closed, or remove it if that mount has died (below .eggs-uploads, an S3 upload is not completed)";

/// After other errors, the copy may still get its name.
fn is_refused<T>(placed: &Result<T>) -> bool {
    placed.as_ref().is_err_and(|error| error.refusal().is_some())
}

/// How the hidden names of the copies of `original` begin.
fn copy_prefix(original: InodeId) -> String {
    format!("{}{original}-", eggs_proto::names::MOVING)
}

impl Trees {
    /// Does what [`Client::rename`](eggs_client::Client::rename) refuses with
    /// [`is_other_area`](eggs_client::ClientError::is_other_area), as `mv` does between filesystems: it
    /// copies, and then deletes the original. The copy appears whole, with all that is set on the directories
    /// of the original. If a setting cannot go along, a mount is writing a file in the original, or the
    /// original has changed while it was copied, this fails and nothing is moved. If a directory changes
    /// after that, this fails and both stay.
    pub async fn move_across(&self, from: &ClusterPath, to: &ClusterPath, replace: Replace) -> Result {
        let client = self.client();
        // This stops at the first failure, whatever the observer would go on after.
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
        // Only a regular file under versioning has an answer.
        let lock = unless_refused(client.object_lock(from.as_bytes(), None).await).about(from)?;
        if found.is_file() && lock.is_some_and(|lock| lock != ObjectLock::default()) {
            return Err(Error::refused(from, "operation not permitted: the file is locked"));
        }
        let (copy, _) = trees.copy_beside(from, found.inode, to).await?;
        let placed = client.rename(&copy, to, replace).await.about(to);
        if is_refused(&placed) {
            let _ = trees.remove_all(&copy).await;
        }
        placed?;
        // A version that was saved since the copy must stay.
        above.unlink_expected(from.name().unwrap_or_default(), found.inode).await.about(from)?;
        trees.remove_leftovers(found.inode, &to.parent()).await;
        Ok(())
    }

    /// [`Trees::move_across`] of a directory, as rename(2) needs it. `replaces`: an empty directory at `to`
    /// gives way, unless the move is refused. `is_wanted` is asked after the copying, when the move can still
    /// be given up.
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
        let (copy, began) = trees.copy_beside(from, original, to).await?;
        let removed = if !is_wanted() {
            Err(Error::refused(from, "nobody waits for the move any more"))
        } else if replaces {
            unless_missing(client.rmdir(to).await).about(to)
        } else {
            Ok(None)
        };
        if removed.is_err() {
            // The first failure says more.
            let _ = trees.remove_all(&copy).await;
        }
        let has_removed = removed?.is_some();
        let placed =
            client.hand_over_to_copy(from.as_bytes(), copy.as_bytes(), to.as_bytes()).await.about(to);
        if is_refused(&placed) {
            if has_removed {
                let _ = trees.undelete(to, &UndeleteOptions::new()).await;
            }
            let _ = trees.remove_all(&copy).await;
        }
        trees.remove_original(from, began, &placed?).await?;
        trees.remove_leftovers(original, &to.parent()).await;
        Ok(())
    }

    /// Removes the copies that killed moves of `original` have left in a directory. The original must be
    /// gone, so that no move of it can succeed any more. A failure here does not fail the move, which is
    /// complete.
    async fn remove_leftovers(&self, original: InodeId, directory: &ClusterPath) {
        let client = self.client();
        let Ok(found) = client.directory(directory).await else { return };
        let prefix = copy_prefix(original).into();
        let mut listing = found.list(ListOptions { prefix, ..ListOptions::default() });
        let Ok(Some(leftovers)) = listing.next_page().await else { return };
        for leftover in leftovers {
            // A move that is still running must not give its name to a copy that is half removed.
            let taken = directory.join(&[&leftover.name[..], b"-old"].concat());
            if client.rename(directory.join(&leftover.name), &taken, Replace::Refuse).await.is_ok() {
                let _ = self.remove_all(&taken).await;
            }
        }
    }

    /// Makes a whole copy under a hidden name, or none. Returns its path, and when it was begun.
    async fn copy_beside(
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
        let copied = async {
            let options =
                CopyOptions { keeps_layouts: true, ..CopyOptions::new().recursive(true).preserve(true) };
            let failures = client.late_failure_count();
            self.copy(from, &copy, &options).await?;
            // A client that holds directories may only have queued parts of the copy.
            client.sync().await.about(to)?;
            if client.late_failure_count() != failures {
                return Err(Error::refused(from, "a queued change was refused while it was copied"));
            }
            self.check_unchanged(from, began..Time::ZERO, "it was changed while it was copied").await
        };
        let copying = Box::pin(copied);
        let is_brief =
            !original.is_directory() && client.stat_inode(original).await.about(from)?.size < BRIEF_BYTES;
        let copied = if is_brief { copying.await } else { self.while_alive(&copy, copying).await };
        if let Err(error) = copied {
            // The first failure says more.
            let _ = self.remove_all(&copy).await;
            return Err(error);
        }
        Ok((copy, began))
    }

    /// Runs `copying`, and holds a key beside the copy meanwhile. If this program dies, the janitor removes
    /// the copy.
    async fn while_alive(&self, copy: &ClusterPath, copying: impl Future<Output = Result>) -> Result {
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
        // A full quota or an older cluster may refuse it, and the move works without.
        let guard = hold.await.ok();
        let mut copying = std::pin::pin!(copying);
        let mut copied = None;
        if let Some(guard) = guard {
            tokio::select! {
                result = &mut copying => copied = Some(result),
                () = guard.lost() => {}
            }
            let _ = guard.release().await;
        }
        let _ = client.rmdir(&sign).await;
        match copied {
            Some(result) => result,
            None => copying.await,
        }
    }

    /// Removes what was copied since `began`, and has handed over these settings.
    async fn remove_original(&self, from: &ClusterPath, began: Time, settings: &BTreeSet<Setting>) -> Result {
        const CHANGED: &str =
            "the copy has its name and the settings, but this original was changed meanwhile, so it stays";
        if !settings.contains(&Setting::Mount) && !settings.contains(&Setting::AccessKeyRoot) {
            self.check_unchanged(from, began..Time::ZERO, CHANGED).await?;
            return self.remove_all(from).await;
        }
        // Mounts and gateways use the original until they have noticed that it has left its path.
        let away = from.parent().join(format!("{MOVED}{}", began.0).as_bytes());
        self.client().rename(from, &away, Replace::Refuse).await.about(from)?;
        let renamed = self.client().at(Time::ZERO).lookup(&away).await.about(&away)?.created_at;
        tokio::time::sleep(PUBLISH_PAUSE).await;
        self.check_unchanged(from, began..Time(renamed.0.saturating_sub(1)), &format!("{CHANGED} as {away}"))
            .await?;
        self.check_unchanged(&away, renamed..Time::ZERO, CHANGED).await?;
        self.remove_all(&away).await
    }

    /// An unset end is now.
    async fn check_unchanged(&self, path: &ClusterPath, during: Range<Time>, otherwise: &str) -> Result {
        // History lacks placeholders. They are looked for first, so that the diff has one that is published
        // in between.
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
