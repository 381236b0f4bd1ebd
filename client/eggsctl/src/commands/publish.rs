//! `publish`: a finished tree takes the place of another one at one instant.
//!
//! 1. The new tree notes which one it replaces, in an extended attribute.
//! 2. The two names are exchanged, if they still lead where they did.
//! 3. The old tree, which has the name of the new one now, gets a name of its own, so that it is not taken for what is
//!    staged next.
//! 4. The old tree is removed. If that is cut short, the next `publish` does it.
//!
//! The command succeeds only if it has published what it found at STAGING. If there is nothing, it cannot know whether that was
//! published before or never made, so it fails and says how old DST is.
//!
//! A command that is killed between steps 2 and 3 leaves the old tree at STAGING, and the next tree may be put into it. The note, and
//! the instant that both names have in common since the exchange, show this. Then `publish` changes nothing and says what to do.

use clap::Args;
use eggs_client::{AttributeChanges, Client, Refusal, Replace, Resolved};
use eggs_proto::limits::NAME_BYTES_MAX;
use eggs_proto::{InodeId, Time};
use jiff::tz::TimeZone;

use super::rm::remove_tree;
use crate::context::{Context, failure};
use crate::failure::{Failure, Outcome};
use crate::output::complain;
use crate::paths::{ClusterPath, quoted};
use crate::times;

const REPLACES: &[u8] = b"eggs.replaces";
/// The end of the old tree's name while it is removed.
const REPLACED: &[u8] = b".replaced-by-publish";
/// Other commands may change the names between the look-up and the exchange.
const TRIES: usize = 10;

/// Put a finished directory or file in the place of another one, at one instant
///
/// Readers see either the old tree or the new one, never parts of both. The old one is then removed under the name
/// STAGING.replaced-by-publish, and can be brought back. If there is no DST yet, STAGING is moved there.
///
/// The exit code is 0 only if what was at STAGING has been published. If the command was interrupted, run it again: it
/// removes what is left of the old tree, and if STAGING is gone, it says since when DST has been there.
#[derive(Debug, Args)]
pub struct Publish {
    /// The finished directory or file
    #[arg(value_name = "STAGING", value_parser = ClusterPath::parser())]
    staging: ClusterPath,
    /// The name it gets
    #[arg(value_name = "DST", value_parser = ClusterPath::parser())]
    destination: ClusterPath,
}

impl Publish {
    pub async fn run(self, context: &Context) -> Outcome {
        let Publish { staging, destination } = &self;
        if staging == destination {
            return Err(Failure::refused(staging, "source and destination are the same file"));
        }
        let client = context.client().await?;
        // An earlier command may have left an old tree.
        self.remove_replaced(client, context.command).await?;
        for _ in 0..TRIES {
            let there = found(client, destination).await?;
            let Some(new) = found(client, staging).await? else { return Err(self.missing(there.as_ref())) };
            let Some(old) = there else {
                match client.rename(staging.as_bytes(), destination.as_bytes(), Replace::Refuse).await {
                    Err(error) if error.is_exists() => continue,
                    moved => return moved.map(drop).map_err(|error| failure(staging, error)),
                }
            };
            if replaces(&old, new.inode) && old.created_at == new.created_at {
                return Err(self.exchanged_before(&old));
            }
            if old.inode.is_directory() && !new.inode.is_directory() {
                let reason = format!(
                    "is a directory, and only a directory can take its place; `eggsctl mv` moves {staging} into it"
                );
                return Err(Failure::refused(destination, reason));
            }
            match self.exchange(client, new.inode, old.inode).await {
                Err(error) if error.refusal() == Some(Refusal::Changed) => {}
                Err(error) => return Err(failure(destination, error)),
                Ok(()) => {
                    let removed = self.remove(client, old.inode, context.command).await;
                    if removed.is_err() {
                        let what = "is published, but the old one could not be removed";
                        complain(&format!("eggsctl: {}: {destination}: {what}", context.command));
                    }
                    return removed;
                }
            }
        }
        Err(Failure::refused(destination, "other commands kept changing it; try again"))
    }

    async fn exchange(&self, client: &Client, new: InodeId, old: InodeId) -> eggs_client::Result<()> {
        let note = vec![(REPLACES.into(), old.to_string().into())];
        let changes = AttributeChanges { set_xattrs: note, ..AttributeChanges::default() };
        client.set_attributes_inode(new, changes).await?;
        let (staging, destination) = (self.staging.as_bytes(), self.destination.as_bytes());
        client.exchange_expected(staging, destination, (new, old)).await
    }

    /// The name of the old tree while it is removed. If STAGING has a very long name, only its end is used, so this is
    /// never STAGING itself.
    fn replaced(&self) -> ClusterPath {
        let name = self.staging.name().unwrap_or_default();
        let end = &name[name.len().saturating_sub(NAME_BYTES_MAX - REPLACED.len())..];
        self.staging.parent().join(&[end, REPLACED].concat())
    }

    /// Removes the old tree, which has the name of the new one now.
    async fn remove(&self, client: &Client, old: InodeId, command: &'static str) -> Outcome {
        let (staging, replaced) = (&self.staging, self.replaced());
        match client.rename(staging.as_bytes(), replaced.as_bytes(), Replace::Refuse).await {
            // Another command was faster.
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) => return Err(failure(staging, error)),
            Ok(_) => {}
        }
        if found(client, &replaced).await?.is_some_and(|moved| moved.inode != old) {
            // Another tree was staged since the exchange.
            let back = client.rename(replaced.as_bytes(), staging.as_bytes(), Replace::Refuse).await;
            return back.map(drop).map_err(|error| failure(&replaced, error));
        }
        self.remove_replaced(client, command).await
    }

    /// Removes what has the name of old trees, if there is something.
    async fn remove_replaced(&self, client: &Client, command: &'static str) -> Outcome {
        let path = self.replaced();
        let Err(error) = client.unlink(path.as_bytes()).await else { return Ok(()) };
        match error.refusal() {
            Some(Refusal::NotFound | Refusal::NotDirectory) => Ok(()),
            Some(Refusal::IsDirectory) => {
                let above = path.parent();
                let parent = client.directory(above.as_bytes()).await;
                let parent = parent.map_err(|error| failure(&above, error))?;
                remove_tree(client, parent, (&path).into(), true, command).await
            }
            _ => Err(failure(&path, error)),
        }
    }

    /// There is no STAGING: it was published before, or never made.
    fn missing(&self, there: Option<&Resolved>) -> Failure {
        let age = there
            .map(|there| format!("; the present {} has been there since {}", self.destination, since(there)));
        Failure::refused(&self.staging, format!("no such file or directory{}", age.unwrap_or_default()))
    }

    /// STAGING has been exchanged with DST, and the old tree did not get its own name.
    fn exchanged_before(&self, there: &Resolved) -> Failure {
        let (since, remove) = (since(there), quoted(self.staging.as_bytes()));
        let reason = format!(
            "an interrupted command exchanged this with {} at {since}: it is the old tree, and what was put into it since. \
             `eggsctl rm -r {remove}` makes room for a new one",
            self.destination
        );
        Failure::refused(&self.staging, reason)
    }
}

fn since(there: &Resolved) -> String {
    times::local(there.created_at, &TimeZone::system())
}

/// `None`: nothing has the name.
async fn found(client: &Client, path: &ClusterPath) -> Outcome<Option<Resolved>> {
    match client.resolve_at(path.as_bytes(), Time::ZERO).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => found.map(Some).map_err(|error| failure(path, error)),
    }
}

/// Whether the new tree took the place of the old one, or was about to.
fn replaces(new: &Resolved, old: InodeId) -> bool {
    let old = old.to_string();
    new.metadata.xattrs.iter().any(|(name, value)| name == REPLACES && value[..] == *old.as_bytes())
}
