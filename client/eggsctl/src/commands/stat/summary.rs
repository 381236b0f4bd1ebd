//! The summary that `stat` prints on a terminal.

use eggs_client::{Metadata, View};
use eggs_proto::Time;
use eggs_proto::text::thousands;
use eggs_trees::path::{escape, quoted};
use eggs_trees::{ClusterPath, Details, Survival, Trees, times};
use jiff::tz::TimeZone;

use super::InodeDescription;
use crate::output::{count, known, permissions, size};
use crate::owners::{OwnerKind, OwnerNames};
use crate::tables::own_policies;
use crate::terminal::Facts;

/// The versions of a name are counted up to this number.
const VERSIONS_MAX: u64 = 100;

/// Collects the summary. A fact that this user may not read, or that the cluster cannot give now, is left out.
pub async fn facts(trees: &Trees, view: &View, found: &InodeDescription) -> Facts {
    let InodeDescription { path, metadata, object, .. } = found;
    let mut facts = Facts::default();
    facts.add("path", path);
    match &found.details {
        Details::Directory(_) => facts.add("type", "directory"),
        Details::Symlink(target) => facts.add("type", format_args!("symbolic link to {}", escape(target))),
        Details::File(..) => match metadata.special_file() {
            Some(special) => facts.add("type", special),
            None => facts.add("size", exact_size(metadata.size)),
        },
    }
    if metadata.is_directory()
        && !found.is_past
        && let Ok((directory, _)) = trees.estimated_usage(path).await
    {
        let usage = directory.usage;
        facts.add("size", format_args!("{} in {}", size(usage.bytes), count(usage.files, "file", "files")));
    }
    add_attributes(&mut facts, metadata);
    if let Details::Directory(policies) = &found.details {
        own_policies(policies).filter(|_| !path.is_root()).iter().for_each(|own| facts.add("policies", own));
        return facts;
    }
    if let Ok(versions) = versions(trees, path, view.time()).await {
        facts.add("versions", versions);
    }
    found.kept.iter().for_each(|kept| facts.add("kept", kept));
    object.locked_until.iter().for_each(|&until| facts.add("locked", format_args!("until {}", date(until))));
    if object.has_legal_hold {
        facts.add("locked", "by a legal hold");
    }
    if metadata.is_file()
        && metadata.size > 0
        && let Ok(Some(survival)) = trees.survival(metadata.inode).await
    {
        facts.add("survives", survival_text(survival));
    }
    facts
}

fn add_attributes(facts: &mut Facts, metadata: &Metadata) {
    let settable = known(metadata, metadata);
    if let Some(found) = settable.filter(|found| !found.mtime.is_unset()) {
        facts.add("modified", date(found.mtime));
    }
    if !metadata.created_at.is_unset() {
        facts.add("stored", date(metadata.created_at));
    }
    if let Some(found) = settable {
        let mut names = OwnerNames::default();
        let user = names.of(OwnerKind::User, found.uid);
        let group = names.of(OwnerKind::Group, found.gid);
        facts.add("owner", format_args!("{user}, group {group}, {}", permissions(found.inode, found.mode)));
    }
    if metadata.anchor().is_some() {
        facts.add("hard links", metadata.links());
    }
}

fn date(time: Time) -> String {
    times::local(time, &TimeZone::system())
}

fn exact_size(bytes: u64) -> String {
    if bytes < 1024 { size(bytes) } else { format!("{} ({} bytes)", size(bytes), thousands(bytes)) }
}

async fn versions(trees: &Trees, path: &ClusterPath, at: Time) -> eggs_trees::Result<String> {
    let mut history = trees.history(path, at).await?;
    let mut number = 0;
    while number <= VERSIONS_MAX && history.next().await?.is_some() {
        number += 1;
    }
    let command = format!("`eggsctl log {}` lists them", quoted(path.as_bytes()));
    Ok(match number {
        0 | 1 => "1".to_owned(),
        2..=VERSIONS_MAX => format!("{number}; {command}"),
        _ => format!("more than {VERSIONS_MAX}; {command}"),
    })
}

fn survival_text(survival: Survival) -> String {
    let any = |number: u32, one, many| format!("any {}", count(number.into(), one, many));
    match survival {
        Survival::Losses { drives: 0, .. } => "no failure: losing one drive can lose this file".to_owned(),
        Survival::Losses { drives, hosts: 0 } => {
            format!("the loss of {}", any(drives, "data drive", "data drives"))
        }
        Survival::Losses { drives, hosts } => {
            format!(
                "the loss of {}, or of {}",
                any(drives, "data drive", "data drives"),
                any(hosts, "host", "hosts")
            )
        }
        Survival::InBucket => "the loss of all drives, because it is stored in a cloud bucket".to_owned(),
        Survival::InMetadata => {
            "what the metadata survives, because it is stored there; see `eggsctl status`".to_owned()
        }
        _ => "nothing: it cannot be read now, because too many of its disks are offline or lost".to_owned(),
    }
}
