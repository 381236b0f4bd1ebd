//! A rollback is a sync of a directory from its own history. It changes contents, and ends no setting of a directory (ADR 0058).

use eggs_client::Client;
use eggs_proto::Time;
use eggs_proto::settings::Setting;

use super::ends::{Location, WriteEnd};
use crate::error::{unless_missing, unless_refused};
use crate::run::Run;
use crate::{About, Error, Event, Result};

pub(super) fn is_rollback(source: &Location, destination: &Location, at: Time) -> bool {
    let (Location::Cluster(source), Location::Cluster(destination)) = (source, destination) else {
        return false;
    };
    !at.is_unset() && source.as_bytes() == destination.as_bytes()
}

/// Brings back the directory that was deleted last under this name, if that was after `at`. It is empty, and has its settings.
pub(super) async fn undelete_directory(client: &Client, to: &WriteEnd, at: Time) -> Result {
    let WriteEnd::Named(parent, path) = to else { return Ok(()) };
    let name = path.name().unwrap_or_default();
    if !parent.lookup(name).await.is_err_and(|error| error.is_not_found()) {
        return Ok(());
    }
    let Some(mut deaths) = unless_refused(client.list_deaths(path, Time::ZERO).await).about(path)? else {
        return Ok(());
    };
    let mut last = None;
    while let Some(death) = deaths.next().await.about(path)? {
        if death.owned && death.target.is_directory() && death.died_at > at {
            last = Some(death);
        }
    }
    let Some(death) = last else { return Ok(()) };
    // If another program was faster, the directory is made or found as in any sync.
    unless_refused(client.undelete(&death, parent.inode(), name).await).about(path).map(drop)
}

/// Whether a directory that the source lacks must stay. That is reported.
pub(super) async fn keeps_directory(run: &Run, to: &WriteEnd) -> Result<bool> {
    let WriteEnd::Cluster(directory, path) = to else { return Ok(false) };
    let settings = unless_missing(run.client().settings_of(directory.inode()).await).about(path)?;
    let names = Vec::from_iter(settings.into_iter().flatten().map(Setting::name));
    if !names.is_empty() {
        let why = format!("emptied, but not removed, because of its {}", names.join(" and "));
        run.report(Event::Skipped(&Error::refused(path, why)))?;
    }
    Ok(!names.is_empty())
}

/// Whether any directory in the tree with this name has a setting.
pub(super) async fn has_settings(client: &Client, above: &WriteEnd, name: &[u8]) -> Result<bool> {
    let WriteEnd::Cluster(parent, path) = above else { return Ok(false) };
    let path = path.join(name);
    let Some(top) = unless_missing(parent.lookup(name).await).about(&path)? else { return Ok(false) };
    Ok(!client.settings_in_tree(top.inode).await.about(&path)?.is_empty())
}
