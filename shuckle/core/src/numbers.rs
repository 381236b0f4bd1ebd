//! Skips the user, area and job numbers that lost copies of the registry may have issued (BK-4).
//!
//! Shards refer to access areas by number, and access tokens identify users and areas by number. Issuing a
//! number twice would hand out someone else's rights.

use eggs_machine::Tx;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{Message, RegistryError, ServiceError, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::machine::{RequestAbort, founding};
use crate::schema;

/// How many user, area and job numbers are skipped. Issuing a number costs a log entry, and no cluster issues
/// this many. The value is round because users see job numbers.
const SKIPPED: u64 = 1_000_000_000;
/// How many numbers are skipped per restore. Each cluster that was restored since the backup may also have
/// gone through `recover` a few times.
const SKIPPED_PER_RESTORE: u64 = 10 * SKIPPED;

/// Returns the encoded command that skips user, area and job numbers. See [`pb::SkipNumbers`] for `restores`.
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
    // After a restore, raising the epoch invalidates every access token of the old cluster. After `recover`,
    // tokens stay valid, and the daemons know the newest epoch.
    meta.epoch = meta.epoch.saturating_add(for_restores);
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}
