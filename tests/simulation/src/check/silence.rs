//! Checks that a writer keeps its pending file while it is idle for longer than the file's deadline. The
//! client extends the deadline using the production rules ([`Keeper`]), even when most of its requests are
//! lost.

use std::time::Duration;

use eggs_client_core::keepalive::{KEEP_AFTER, Keeper};
use eggs_proto::limits::EDEN_DEADLINE;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};

use crate::bug::Bug;
use crate::client::calls::{Calls, refusal};
use crate::client::files::{FileError, Written, one, policies};
use crate::history::contents;
use crate::kernel::SECOND;
use crate::violation::{Check, Violation};
use crate::world::World;

/// A file size that gives two spans, both stored in blocks.
const SIZE: u32 = 50_000;
/// The interval between keep-alives that reach the shard. Two requests in a row are lost.
const HEARD_AFTER: Duration = KEEP_AFTER.saturating_mul(3);
/// The number of idle intervals. Together they exceed the deadline of a file without keep-alives.
const SILENCES: u32 = 2;
const _: () = assert!(HEARD_AFTER.as_secs() * SILENCES as u64 > EDEN_DEADLINE.as_secs());
const PATIENCE: u64 = 60 * SECOND;

/// The pending file of an idle writer.
struct IdleWriter {
    keeper: Keeper,
    written: Written,
}

pub(crate) fn check(world: &mut World) -> Result<(), Violation> {
    let bytes = contents(world.seed, u32::MAX, SIZE);
    let begun = world.run_task(async move |port| begin(&Calls::join(port).await, &bytes).await)??;
    // Writes are impossible while too many disks are offline.
    let Some(mut silent) = begun else { return Ok(()) };
    for _ in 0..SILENCES {
        world.kernel.jump(HEARD_AFTER.as_nanos() as u64);
        silent = world.run_task(async move |port| keep(&Calls::join(port).await, silent).await)??;
    }
    world.run_task(async move |port| end(&Calls::join(port).await, silent).await)?
}

fn now(calls: &Calls) -> Duration {
    Duration::from_nanos(calls.port.now())
}

async fn begin(calls: &Calls, bytes: &[u8]) -> Result<Option<IdleWriter>, Violation> {
    let asked = now(calls);
    let until = calls.port.now() + PATIENCE;
    let attributes = pb::NewAttributes::default();
    match calls.write_spans(InodeId::ROOT, attributes, bytes, &policies(), None, until).await {
        Ok(Some(written)) => {
            let mut keeper = Keeper::default();
            keeper.begin(InodeId(written.eden.file), written.eden.cookie, asked);
            Ok(Some(IdleWriter { keeper, written }))
        }
        Err(error @ FileError::Wrong(_)) => {
            Err(Check::Silence.violated(format!("a writer that is to be silent: {error:?}")))
        }
        Ok(None) | Err(_) => Ok(None),
    }
}

async fn keep(calls: &Calls, mut silent: IdleWriter) -> Result<IdleWriter, Violation> {
    let asked = now(calls);
    for (shard, files) in silent.keeper.due(asked) {
        if calls.port.cluster.bug == Some(Bug::SilentWriters) {
            continue;
        }
        for (file, cookie) in files {
            let keep = Op::ExtendEden(pb::ExtendEden {
                file: file.0,
                cookie,
                certify: None,
                span: None,
                ..Default::default()
            });
            let until = calls.port.now() + PATIENCE;
            let results = calls.write(shard, vec![keep], until).await;
            let result = results.map_err(|_| Check::Silence.violated("nobody answers a silent writer"))?;
            if let Some(error) = result.first().and_then(refusal) {
                return Err(Check::Silence
                    .violated(format!("the file of a writer that lives is not kept: {error:?}")));
            }
            silent.keeper.kept(file, asked);
        }
    }
    Ok(silent)
}

/// Certifies the file's last span and then abandons the file, so that later checks find nothing of it.
async fn end(calls: &Calls, silent: IdleWriter) -> Result<(), Violation> {
    let Written { eden, certify, .. } = silent.written;
    let file = eden.file;
    let cookie = eden.cookie;
    let certify = Op::ExtendEden(pb::ExtendEden { file, cookie, certify, span: None, ..Default::default() });
    for op in [certify, Op::AbandonEden(pb::AbandonEden { file, cookie })] {
        let until = calls.port.now() + PATIENCE;
        let results = calls.write(InodeId(file).shard(), vec![op], until).await;
        let results =
            results.map_err(|_| Check::Silence.violated("nobody answers a writer that was silent"))?;
        let result = one(results).map_err(|error| Check::Silence.violated(format!("{error:?}")))?;
        if let Some(error) = refusal(&result) {
            return Err(Check::Silence
                .violated(format!("a writer that was silent for long has lost its file: {error:?}")));
        }
    }
    Ok(())
}
