//! Removes destination entries that the source does not have, after everything has been copied.
//!
//! The names are collected while the source is read, so a later removal or rename of the source causes no
//! extra deletions. A name that the source has gained since then is not removed.

use std::sync::Arc;

use bytes::Bytes;

use super::ends::WriteEnd;
use super::rollback;
use super::visit::{NameSet, SyncRemoval, SyncTree};
use crate::walk::{self, Entered, Visitor};
use crate::{Result, SyncChange, TreePath};

/// Reports what [`remove`] would remove.
pub(crate) async fn plan(syncer: &Arc<SyncTree>, removals: &[SyncRemoval]) -> Result {
    for SyncRemoval { to, path, files, directories, .. } in removals {
        for (names, is_directory) in [(files, false), (directories, true)] {
            for name in names {
                syncer.planned(SyncChange::Remove, path, name, is_directory)?;
            }
            syncer.summary.lock().removed += names.len() as u64;
        }
        // A pattern may match only inside these directories, and must not be reported as matching nothing.
        for name in directories.iter().filter(|_| !syncer.options.exclude.is_empty()) {
            remove_except_kept(syncer, to, path, name.clone()).await?;
        }
    }
    Ok(())
}

pub(crate) async fn remove(syncer: &Arc<SyncTree>, removals: Vec<SyncRemoval>) -> Result {
    let copier = &syncer.copier;
    let run = &syncer.copier.transfer.run;
    for mut removal in removals {
        spare_returned_names(syncer, &mut removal).await?;
        let SyncRemoval { to, path, state, files, directories, .. } = removal;
        for name in &files {
            syncer.planned(SyncChange::Remove, &path, name, false)?;
        }
        copier.make_writable(&to)?;
        syncer.summary.lock().removed += files.len() as u64;
        copier.remove_files(&to, files).await?;
        for name in directories {
            if syncer.is_rollback && rollback::is_gone(&to, &name).await? {
                continue;
            }
            syncer.planned(SyncChange::Remove, &path, &name, true)?;
            let may_keep_some = !syncer.options.exclude.is_empty()
                || syncer.is_rollback && rollback::has_settings(run.client(), &to, &name).await?;
            let whole = !may_keep_some && copier.remove_whole(&to, &name).await?;
            if !whole {
                remove_except_kept(syncer, &to, &path, name).await?;
            }
            syncer.summary.lock().removed += 1;
        }
        copier.finish(&to, &state).await?;
    }
    Ok(())
}

/// Removes the directory `name` of `to` with [`RemoveExcept`].
async fn remove_except_kept(syncer: &Arc<SyncTree>, to: &WriteEnd, above: &TreePath, name: Bytes) -> Result {
    let run = &syncer.copier.transfer.run;
    let directory = SyncRemovalDirectory { above: to.clone(), path: above.join(&name), name, kept: false };
    let visitor = Arc::new(RemoveExcept(syncer.clone()));
    run.is_refused(walk::visit(visitor, vec![directory], run).await).map(drop)
}

/// Drops the names that the source has again from a removal. Copying may take hours, and some programs replace
/// a file by deleting it first. The source is listed, because a lookup may ignore the spelling of a name.
async fn spare_returned_names(syncer: &SyncTree, removal: &mut SyncRemoval) -> Result {
    if !syncer.options.at.is_unset() {
        return Ok(());
    }
    let mut names = NameSet::default();
    let mut source = syncer.copier.read_source(&removal.from);
    loop {
        match source.next().await {
            Ok(Some(page)) => {
                page.items.iter().for_each(|item| names.insert(&item.name, item.state.is_directory()));
            }
            Err(error) if error.is_final() => return Err(error),
            // If the directory is gone, the earlier listing decides.
            Ok(None) | Err(_) => break,
        }
    }
    removal.files.retain(|name| !names.contains(name, false));
    removal.directories.retain(|name| !names.contains(name, true));
    Ok(())
}

/// A visitor that removes a directory, except for excluded entries, entries that a rollback must preserve,
/// and the directories that contain them. In a dry run, it only matches the patterns.
struct RemoveExcept(Arc<SyncTree>);

struct SyncRemovalDirectory {
    above: WriteEnd,
    path: TreePath,
    name: Bytes,
    kept: bool,
}

impl Visitor for RemoveExcept {
    type Node = SyncRemovalDirectory;

    async fn enter(
        &self,
        node: &mut SyncRemovalDirectory,
        entered: &mut Entered<SyncRemovalDirectory>,
    ) -> Result {
        let copier = &self.0.copier;
        let to = copier.open_destination(&node.above.below(&node.name), None).await?;
        let Some(mut reader) = copier.read(&to) else { return Ok(()) };
        let is_dry_run = self.0.options.dry_run;
        if !is_dry_run {
            copier.make_writable(&to)?;
        }
        node.kept =
            is_dry_run || self.0.is_rollback && rollback::keeps_directory(&copier.transfer.run, &to).await?;
        while let Some(page) = reader.next().await? {
            entered.broken |= page.broken;
            let mut files = Vec::new();
            for item in page.items {
                if self.0.keeps(&to, &node.path, &item.name, item.state.is_directory()) {
                    node.kept = true;
                } else if item.state.is_directory() {
                    let path = node.path.join(&item.name);
                    entered.children.push(SyncRemovalDirectory {
                        above: to.clone(),
                        path,
                        name: item.name,
                        kept: false,
                    });
                } else {
                    files.push(item.name);
                }
            }
            if !is_dry_run {
                entered.broken |= copier.remove_files(&to, files).await?;
            }
        }
        Ok(())
    }

    async fn leave(&self, node: &SyncRemovalDirectory, broken: bool) -> Result {
        // A directory is not empty if something further down was kept.
        if !broken && !node.kept {
            self.0.copier.remove_empty(&node.above, &node.name).await?;
        }
        Ok(())
    }
}
