//! Skips the numbers that lost copies of the registry may have issued (BK-4).
//!
//! Shards list areas by number, and passes identify users and areas by number. Issuing a number twice would
//! hand out someone else's rights.

use eggs_machine::Tx;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{Message, RegistryError, ServiceError, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::machine::{RequestAbort, founding};
use crate::schema;

/// How many numbers are skipped. Each number costs a log entry, and no cluster issues this many. The value is
/// round because users see job numbers.
const SKIPPED: u64 = 1_000_000_000;
/// Each restore since the backup may have been recovered a few times.
const SKIPPED_PER_RESTORE: u64 = 10 * SKIPPED;

/// Returns the encoded command. See [`pb::SkipNumbers`] for `restores`.
pub fn skip_command(restores: u32) -> bytes::Bytes {
    let command = Some(Command::SkipNumbers(pb::SkipNumbers { restores }));
    pb::RegistryCommand { command, ..Default::default() }.encode_to_vec().into()
}

pub(crate) fn skip(tx: &mut Tx<'_>, op: pb::SkipNumbers) -> Result<Reply, RequestAbort> {
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    if meta.level < LEVEL_0_4_0 {
        // Older replicas do not know the command, and reply with this same error.
        return Err(RegistryError::Malformed.with("command").into());
    }
    let for_restores = SKIPPED_PER_RESTORE.saturating_mul(op.restores.into());
    for number in [&mut meta.users_added, &mut meta.areas_added, &mut meta.next_job] {
        *number = number.saturating_add(for_restores.max(SKIPPED));
    }
    // After a restore, this invalidates every pass of the old cluster. After `recover`, passes stay valid,
    // and the ports know the newest epoch.
    meta.epoch = meta.epoch.saturating_add(for_restores);
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}
