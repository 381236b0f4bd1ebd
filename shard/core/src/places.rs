//! The current and former parents of directories, and their retention policies. The collector bases its
//! decisions on these.

use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{Table, TableError};
use eggs_proto::limits::{LEVEL_PLACEHOLDERS, PAGE_ENTRIES_MAX};
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb, retention};

use crate::context::{ApplyContext, OpError, local_directory, read_meta};
use crate::schema::{self, Key, ShardTable};
use crate::shapes::ALL;

/// Maximum number of directories that one page of [`list_policies`] examines. This takes a few milliseconds.
const LOOKED_AT_MAX: usize = 1 << 13;

pub(crate) fn get(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::GetPlaces,
) -> Result<pb::GetPlacesReply, OpError> {
    if op.directories.len() > PAGE_ENTRIES_MAX as usize {
        return Err(ShardError::Malformed.with(format_args!("{} directories", op.directories.len())).into());
    }
    let mut reply = pb::GetPlacesReply::default();
    for &directory in &op.directories {
        let directory = local_directory(shard, directory)?;
        let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(directory))?;
        let Some(mut place) = row.map(|row| of(directory, row)) else { continue };
        // Tell a 0.3.0 janitor to keep everything, because it does not know about S3 versions. It would try
        // to collect them, and would forget the former parents that retain them.
        place.keeps_all |= place.retention.as_ref().is_some_and(|own| own.versioning.is_some());
        reply.directories.push(place);
    }
    Ok(reply)
}

impl ApplyContext<'_, '_> {
    /// Updates a directory's row in the policy index (the P table) to match its current policies (SH-24).
    pub fn note_policies(&mut self, directory: InodeId, row: &pb::DirectoryRow) -> Result<(), TableError> {
        match row.policies {
            _ if self.meta().level < LEVEL_PLACEHOLDERS => Ok(()),
            Some(_) => self.put(schema::policy_key(directory), &pb::Done {}),
            None => self.tx.delete(schema::policy_key(directory)),
        }
    }
}

/// Lists the directories that have policies of their own, or those that have dead entries. The janitor
/// requests the former every day, so they are indexed.
pub(crate) fn list_policies(
    view: &dyn Table,
    op: &pb::ListPolicies,
) -> Result<pb::ListPoliciesReply, OpError> {
    let mut reply = pb::ListPoliciesReply::default();
    let mut looked_at = 0;
    let is_indexed = !op.with_dead && read_meta(view)?.counted_until == Some(ALL);
    let table = if is_indexed { schema::POLICY } else { schema::DIRECTORY };
    let from = after(&schema::id_key(table, op.after_directory));
    scan(view, &from, &prefix_end(&[table]), |key, value| {
        let (directory, row) = match Key::parse(key) {
            Some(Key::Directory(id)) => (id, schema::decode(value.clone())?),
            Some(Key::Policy(id)) => (id, schema::get(view, &schema::directory_key(id))?.unwrap_or_default()),
            _ => return Err(TableError("a key of the directories is invalid".to_owned())),
        };
        let place = of(directory, row);
        let is_meant = if op.with_dead {
            view.has_rows(schema::DEAD, directory.0)?
        } else {
            place.retention.is_some() || place.keeps_all || place.has_tiers || place.lacks_parity
        };
        if is_meant {
            reply.directories.push(place);
        }
        looked_at += 1;
        let is_full = looked_at >= LOOKED_AT_MAX || reply.directories.len() >= PAGE_ENTRIES_MAX as usize;
        reply.looked_at = if is_full { directory.0 } else { 0 };
        Ok(!is_full)
    })?;
    Ok(reply)
}

fn of(directory: InodeId, row: pb::DirectoryRow) -> pb::DirectoryPlaces {
    if directory.is_anchor() {
        // The hidden directory of a hard-linked file (anchor) has no parent. If it has no links, no policy
        // retains its versions.
        let kept = Some(pb::Kept { keep_ns: Some(0), ..Default::default() });
        let retention = (row.links == 0).then(|| pb::Retention { kept, ..Default::default() });
        return pb::DirectoryPlaces { directory: directory.0, retention, ..Default::default() };
    }
    let mut own = row.policies.unwrap_or_default();
    if retention::is_scratch(&own) {
        // Do not retain replaced parts of a multipart upload, because they are not object versions.
        own.retention.get_or_insert_default().kept.get_or_insert_default().noncurrent_ns = Some(0);
    }
    pb::DirectoryPlaces {
        directory: directory.0,
        owner: row.owner,
        was_in: row.was_in,
        has_tiers: pb::Tiers::of(&own).if_set().is_some(),
        lacks_parity: own
            .span
            .iter()
            .flat_map(|span| &span.rules)
            .any(|rule| rule.data > 0 && rule.parity == 0),
        keeps_all: retention::keeps_all(&own),
        retention: own.retention.filter(|retention| {
            let limits_history = retention.quotas.iter().any(|quota| quota.history_bytes.is_some());
            retention.kept.is_some() || retention.versioning.is_some() || limits_history
        }),
    }
}
