//! The witness for placeholders, of which the shards keep no history (SH-23).
//!
//! Every replica uses commands and their replies, not the shard's own rows, to record which placeholders were
//! created and when they lost their names. The records are themselves rows, in the part of the table that the
//! shard leaves to its group, so they survive crashes and are included in copies. At the end they are merged
//! into the versions that the other checkers use.

use bytes::Bytes;
use eggs_machine::table::{RESERVED, prefix_end};
use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::LEVEL_PLACEHOLDERS;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, Time, pb};
use prost::Message;

use super::facts::{Facts, Version};
use crate::history::Edge;

/// The key prefix of a record, which is followed by the directory and the inode. The value is an entry with
/// attributes that identify the creator.
const RECORDS: [u8; 2] = [RESERVED, b'P'];
/// A limit above the number of records that a run creates in one directory.
const RECORDS_MAX: usize = 10_000;

/// Records a command's effects on placeholders, in a group at `level`.
pub(crate) fn record<T: Table + ?Sized>(
    tx: &mut Tx<'_, T>,
    level: u32,
    command: &[u8],
    reply: &[u8],
) -> Result<(), TableError> {
    if level < LEVEL_PLACEHOLDERS {
        return Ok(());
    }
    let ops = pb::ShardCommand::decode(command).unwrap_or_default().ops;
    let results = pb::WriteReply::decode(reply).unwrap_or_default().results;
    for (op, pb::WriteResult { result, time }) in ops.into_iter().zip(results) {
        let (Some(op), Some(answer)) = (op.op.and_then(|op| op.op), result) else { continue };
        if matches!(answer, Answer::Error(_)) {
            continue;
        }
        // These steps take effect as of the instant at which the other name changed.
        let at = match &op {
            Op::UnlinkEdge(op) if op.died_at != 0 => op.died_at,
            Op::SettleEdge(op) => op.exchanged_at,
            _ => time,
        };
        let mut has_ended_one = false;
        for (directory, name, owned) in names_taken(&op) {
            has_ended_one |= end(tx, directory, name, at, owned)?;
        }
        if let (Op::PutSmall(put), Answer::Link(link)) = (op, answer)
            && put.placeholder
            && (link.replaced == 0 || has_ended_one)
        {
            let attributes = put.attributes.map(|new| pb::Attributes { uid: new.uid, ..Default::default() });
            let name = put.name;
            let target = link.inode;
            let made = pb::Entry { name, target, created_at: time, attributes, ..Default::default() };
            let key = [&RECORDS[..], &put.directory.to_be_bytes(), &target.to_be_bytes()].concat();
            tx.put(key, made.encode_to_vec())?;
        }
    }
    Ok(())
}

/// Returns the names that an operation takes away from their current targets, and whether each target is left
/// without a name.
fn names_taken(op: &Op) -> Vec<(u64, &Bytes, bool)> {
    match op {
        Op::PutSmall(pb::PutSmall { directory, name, .. })
        | Op::LinkEden(pb::LinkEden { directory, name, .. })
        | Op::LinkEdge(pb::LinkEdge { directory, name, .. })
        | Op::Unlink(pb::Unlink { directory, name, .. }) => vec![(*directory, name, true)],
        Op::ExchangeEdge(pb::ExchangeEdge { directory, name, .. })
        | Op::SettleEdge(pb::SettleEdge { directory, name, .. }) => vec![(*directory, name, false)],
        Op::UnlinkEdge(op) => vec![(op.directory, &op.name, op.owned)],
        Op::Rename(op) if op.old_name != op.new_name => {
            vec![(op.directory, &op.old_name, false), (op.directory, &op.new_name, true)]
        }
        Op::Exchange(op) if op.name != op.other_name => {
            vec![(op.directory, &op.name, false), (op.directory, &op.other_name, false)]
        }
        Op::LocalMove(op) => {
            vec![(op.old_directory, &op.old_name, false), (op.new_directory, &op.new_name, true)]
        }
        Op::LocalExchange(op) => {
            vec![(op.directory, &op.name, false), (op.other_directory, &op.other_name, false)]
        }
        _ => Vec::new(),
    }
}

/// Records the death of the placeholder that has `name`. Returns false if no placeholder has that name.
fn end<T: Table + ?Sized>(
    tx: &mut Tx<'_, T>,
    directory: u64,
    name: &[u8],
    died_at: u64,
    owned: bool,
) -> Result<bool, TableError> {
    let prefix = [&RECORDS[..], &directory.to_be_bytes()].concat();
    for (key, value) in tx.page(&prefix, &prefix_end(&prefix), RECORDS_MAX)? {
        let entry = pb::Entry::decode(value).unwrap_or_default();
        // A repeated step gets its original reply again, which predates any placeholder created since then.
        if entry.name == name && entry.died_at == 0 && entry.created_at < died_at {
            tx.put(key, pb::Entry { died_at, owned, ..entry }.encode_to_vec())?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the placeholder that a row records, or `None` if the row is not such a record.
pub(crate) fn recorded(key: &[u8], value: &[u8]) -> Option<(Edge, pb::Entry)> {
    let directory = InodeId(u64::from_be_bytes(*key.strip_prefix(&RECORDS)?.first_chunk()?));
    let entry = pb::Entry::decode(value).ok()?;
    Some((Edge { directory, name: entry.name.clone() }, entry))
}

/// Adds the placeholders to the versions. Fails if anything remains of a placeholder that has lost its name.
pub(crate) fn put_back(facts: &mut Facts, recorded: Vec<(Edge, pb::Entry)>) -> Result<(), String> {
    for (edge, entry) in recorded {
        let target = InodeId(entry.target);
        let created_at = Time(entry.created_at);
        let died = (entry.died_at != 0).then_some((Time(entry.died_at), entry.owned));
        if entry.owned {
            if !facts.is_gone(target) {
                return Err(format!("the file {target} of the placeholder {edge:?} is still there"));
            }
            facts.purged.insert(target, entry.attributes.map(|attributes| attributes.uid));
        }
        let versions = facts.versions.entry(edge.clone()).or_default();
        match (versions.iter_mut().find(|version| version.created_at == created_at), died) {
            (Some(living), None) => living.placeholder = true,
            (None, Some(_)) => {
                versions.push(Version { placeholder: true, ..Version::new(target, created_at, died) });
            }
            (kept, _) => {
                return Err(format!("the placeholder {edge:?} died {died:?}, and the shard has {kept:?}"));
            }
        }
    }
    Ok(())
}
