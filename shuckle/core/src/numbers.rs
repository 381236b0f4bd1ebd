//! Leaves out the numbers that lost copies of the registry may have given out (BK-4).
//!
//! Shards list areas by number, and passes name users and areas by number. A number that is given twice would
//! hand out another's rights.

use eggs_machine::Tx;
use eggs_proto::limits::LEVEL_NEEDS;
use eggs_proto::{Message, RegistryError, ServiceError, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::machine::{Stop, founding};
use crate::schema;

/// Each number costs an entry of the log, and no cluster makes this many. It is round because people read the
/// numbers of jobs.
const SKIPPED: u64 = 1_000_000_000;
/// Each restore since the backup may have been recovered a few times.
const SKIPPED_PER_RESTORE: u64 = 10 * SKIPPED;

/// The encoded command. `restores` is as in [`pb::SkipNumbers`].
pub fn skip_command(restores: u32) -> bytes::Bytes {
    let command = Some(Command::SkipNumbers(pb::SkipNumbers { restores }));
    pb::RegistryCommand { command, ..Default::default() }.encode_to_vec().into()
}

pub(crate) fn skip(tx: &mut Tx<'_>, op: pb::SkipNumbers) -> Result<Reply, Stop> {
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    if meta.level < LEVEL_NEEDS {
        // Replicas of earlier versions do not know the command, and answer this.
        return Err(RegistryError::Malformed.with("command").into());
    }
    let for_restores = SKIPPED_PER_RESTORE.saturating_mul(op.restores.into());
    for number in [&mut meta.users_added, &mut meta.areas_added, &mut meta.next_job] {
        *number = number.saturating_add(for_restores.max(SKIPPED));
    }
    // This ends every pass of the old cluster. After `recover` the passes stay good, and the ports know the
    // newest epoch.
    meta.epoch = meta.epoch.saturating_add(for_restores);
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}
