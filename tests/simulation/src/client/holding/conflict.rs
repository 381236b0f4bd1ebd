//! One way to end a session: the holder stalls with two changes in its queue, and the competing client saves
//! the file that the first change affects (HO-7, HO-8).

use bytes::Bytes;
use eggs_client_core::holds::Urgency;
use eggs_proto::pb;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;

use super::Session;
use crate::bug::Bug;
use crate::release::Release;

const CONTESTED: &[u8] = b"h-contested";
const DRAFT: &[u8] = b"h-draft";
const LATER: &[u8] = b"h-later";

impl Session<'_> {
    pub(super) async fn conflict(&mut self) -> Option<()> {
        self.change_contested().await?;
        self.save_as(LATER.into()).await?;
        let are_queued = self.holds.unsent().len() == 2;
        let put = Op::PutSmall(self.put(&CONTESTED.into()));
        let Written::Link(_) = self.workload.send(self.directory, put, 0).await? else { return None };

        let barrier = self.holds.sync();
        self.until(|holds| holds.has_passed(barrier).then_some(())).await;
        let failures = self.holds.take_failures();
        let has_failed = |name| failures.iter().any(|failure| failure.name == name);
        let found = self.listed(true).await?;
        self.expect(found.get(CONTESTED) == Some(&self.size), || {
            format!("HO-8: a late change has undone the rival's save: {found:?}")
        })?;
        self.expect(!(are_queued && has_failed(CONTESTED) && found.contains_key(LATER)), || {
            format!("HO-7: a change was applied after a refused one: {found:?}")
        })?;
        self.expect(found.contains_key(LATER) || has_failed(LATER), || {
            "HO-5: a change was dropped, and not reported".to_owned()
        })
    }

    /// Leaves a save, a rename or an unlink as the only change since a sync.
    async fn change_contested(&mut self) -> Option<()> {
        let port = self.workload.port();
        let exists = port.chance(75);
        self.save_as(DRAFT.into()).await?;
        if exists {
            self.save_as(CONTESTED.into()).await?;
        }
        self.sync().await?;
        let directory = self.directory.0;
        let name = Bytes::from(CONTESTED);
        let op = match port.below(4) {
            // In an older cluster, the shard may not yet have the level that the precondition needs.
            0 | 1 if port.cluster.founder == Release::Today => {
                let replace = pb::Replace::File.into();
                Op::Rename(pb::Rename { directory, old_name: DRAFT.into(), new_name: name, replace })
            }
            2 if exists => Op::Unlink(pb::Unlink { directory, name, ..Default::default() }),
            _ => return self.save_as(name).await,
        };
        self.write(op, &Urgency::Usual).await.map(drop)
    }
}

/// Returns the write as a holder with this bug would send it.
pub(super) fn with_bug(mut write: pb::Write, bug: Option<Bug>) -> pb::Write {
    match (bug, write.ops.first_mut().and_then(|first| first.op.as_mut())) {
        (Some(Bug::LateRenameWins), _) => write.unchanged = None,
        // Give the file its real name instead of the name intended for the dead map.
        (Some(Bug::ReplayGoesOn), Some(Op::PutSmall(put))) if put.name.starts_with(LATER) => {
            put.name = LATER.into();
        }
        _ => {}
    }
    write
}
