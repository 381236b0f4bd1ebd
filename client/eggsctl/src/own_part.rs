//! Output of `df` and `status` for a user without a role in the cluster: the directories granted to that
//! user.

use eggs_client::Client;
use eggs_trees::OwnDirectory;
use eggs_trees::path::escape;
use serde_json::{Value, json};

use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{size, stored_remark, table, with_path};
use crate::roles::state;
use crate::stderr::warn;

/// The part of a cluster that a user with grants sees.
#[derive(Debug)]
pub struct OwnPart {
    directories: Vec<OwnDirectory>,
    /// Free bytes on all disks, or `None` if some disks have not reported yet.
    free_bytes: Option<u64>,
}

impl OwnPart {
    pub async fn read(context: &CommandContext, client: &Client) -> Outcome<OwnPart> {
        let directories = context.trees().await?.own_directories().await?;
        let free_bytes = client.room().await?.map(|room| room.space_for(&Default::default()).available);
        if let Some(remark) = directories.iter().find_map(|own| stored_remark(own.usage.as_ref()?)) {
            warn(&remark);
        }
        Ok(OwnPart { directories, free_bytes })
    }

    /// Returns the space available in `own` as `df` in a mount reports it: the smaller of the remaining quota
    /// and the cluster's free space.
    fn available_bytes(&self, own: &OwnDirectory) -> Option<u64> {
        own.usage?;
        own.quota_bytes_left.into_iter().chain(self.free_bytes).min()
    }

    pub fn text(&self) -> String {
        if self.directories.is_empty() {
            return "you have not been granted access to any directory; an admin can grant it with `eggsctl grant`".to_owned();
        }
        let cell = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let rows = self.directories.iter().map(|own| {
            [
                own.grant.role.name().to_owned(),
                cell(own.usage.map(|usage| size(usage.bytes))),
                cell(own.usage.map(|usage| usage.files.to_string())),
                cell(own.usage.map(|usage| size(usage.past_bytes))),
                cell(own.quota_bytes.map(size)),
                cell(self.available_bytes(own).map(size)),
                state(own.is_found, own.grant.is_ready).to_owned(),
                escape(&own.grant.path),
            ]
        });
        let header = ["ROLE", "SIZE", "FILES", "HISTORY", "QUOTA", "AVAILABLE", "STATE", "PATH"];
        table(header, &[1, 2, 3, 4, 5], rows)
    }

    pub fn json(&self) -> Value {
        let row = |own: &OwnDirectory| {
            let fields = json!({
                "inode": own.grant.directory.to_string(),
                "role": own.grant.role.name(),
                "ready": own.grant.is_ready,
                "found": own.is_found,
                "bytes": own.usage.map(|usage| usage.bytes),
                "files": own.usage.map(|usage| usage.files),
                "past_bytes": own.usage.map(|usage| usage.past_bytes),
                "quota_bytes": own.quota_bytes,
                "available_bytes": self.available_bytes(own),
            });
            with_path(&own.grant.path, fields)
        };
        self.directories.iter().map(row).collect::<Value>()
    }
}
