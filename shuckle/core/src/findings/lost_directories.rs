//! Findings about grants, access keys and mounts whose directories were removed, and about copies whose `sync
//! --follow` has stopped.
//!
//! These findings leave the cluster healthy: no data is at risk, and any writer can cause them.

use std::fmt::Display;

use eggs_proto::pb;

use super::{Finding, Severity};
use crate::Kind;

pub(super) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(lost) = map.janitor.as_ref().and_then(|janitor| janitor.lost_directories.as_ref()) {
        found.extend(
            lost.of_grants
                .iter()
                .map(|paths| finding("grants", paths, "eggsctl grants", "eggsctl revoke USER --inode INODE")),
        );
        found.extend(
            lost.of_access_keys
                .iter()
                .map(|paths| finding("access keys", paths, "eggsctl s3 key list", "eggsctl s3 key rm")),
        );
        found.extend(lost.of_followers.iter().map(stopped_followers));
    }
    found.extend(
        map.lost_mounts.iter().map(|places| finding("mounts", places, "eggsctl mounts", "eggsctl umount")),
    );
    found
}

fn stopped_followers(paths: &pb::CountedPaths) -> Finding {
    let title = "copies of another cluster are no longer being updated";
    let advice = "start `eggsctl sync --follow` again, or read its log. If the directory is no longer a copy, run \
                  `eggsctl key rm PATH/.follow`";
    Finding::new(Kind::FollowerStopped, Severity::Warning, format!("{title}: {paths}"), advice)
        .with_title(title)
}

/// Returns advice on undeleting a directory. The command takes the inode, because the path may now lead to
/// another directory, or may not be the one that was removed.
pub(super) fn undelete_advice(inode: impl Display) -> String {
    format!("`eggsctl undelete -r --inode {inode} PATH`, where PATH is its old path or an unused one")
}

/// Builds a finding about settings of removed directories. `list` and `end` are the commands that list and
/// remove such settings.
fn finding(settings: &str, paths: &pb::CountedPaths, list: &str, end: &str) -> Finding {
    let title = format!("{settings} refer to removed directories");
    let advice = format!(
        "restore each with {}. Or remove the {settings} with `{end}`. `{list}` lists them",
        undelete_advice("INODE")
    );
    Finding::new(Kind::DirectoryLost, Severity::Warning, format!("{title}: {paths}"), advice)
        .with_title(title)
        .with_command(list)
}
