//! Checks that a version that is still needed can be read in the way that its need requires.
//!
//! The client that gives a file a need records a [`Promise`] based on its own acknowledged requests. This
//! check only reads, and uses none of the rules that purges and the collector follow.

use eggs_client_core::needs::Need;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::{InodeId, Retry, ServiceError, Time, pb};

use crate::client::calls::Calls;
use crate::client::files::FileError;
use crate::history::Edge;
use crate::kernel::SECOND;
use crate::violation::{Check, Violation};
use crate::world::World;

const PATIENCE: u64 = 30 * SECOND;

/// The way in which a needed version is accessed.
#[derive(Debug, Clone)]
pub(crate) enum Access {
    /// Access by name at an instant (0 means now).
    Name(Edge, Time),
    /// Access by inode, until this virtual time.
    Open { until: u64 },
}

#[derive(Clone)]
pub(crate) struct Promise {
    pub need: Need,
    pub access: Access,
    pub file: InodeId,
    pub mode: u32,
    pub contents: bytes::Bytes,
}

impl Promise {
    /// Checks the promise while faults are being injected. Only a definite reply counts as a violation, not a
    /// transient failure.
    pub async fn check_among_faults(&self, calls: &Calls) -> Option<Violation> {
        match self.read(calls).await.err()? {
            FileError::GaveUp | FileError::Blocks(_) => None,
            FileError::Refused(error, _) if error.retry() != Retry::Never => None,
            error => self.broken(calls, &error),
        }
    }

    fn broken(&self, calls: &Calls, error: &FileError) -> Option<Violation> {
        let Promise { need, access, file, .. } = self;
        let is_over = matches!(access, Access::Open { until } if *until <= calls.port.now());
        let check = if *need == Need::LockedSnapshot { Check::LockedSnapshots } else { Check::Needs };
        (!is_over).then(|| check.violated(format!("{need:?} needs {file} as {access:?}: {error:?}")))
    }

    async fn read(&self, calls: &Calls) -> Result<(), FileError> {
        let until = calls.port.now() + PATIENCE;
        let (inode, at) = match &self.access {
            Access::Name(edge, at) => (look_up(calls, edge, *at, until).await?, *at),
            Access::Open { .. } => (self.file, Time::ZERO),
        };
        let stat = Read::Stat(pb::Stat { inode: inode.0, at: at.0 });
        let found = match calls.read(inode.shard(), stat, until).await? {
            Ok(Answer::Stat(pb::StatReply { attributes: Some(found) })) => found,
            Ok(other) => return Err(FileError::Wrong(format!("Stat answered {other:?}"))),
            Err(error) => return Err(FileError::Refused(error, 0)),
        };
        let version = found.linked.map_or(found.inode, |linked| linked.version);
        if version != self.file.0 || found.mode != self.mode || found.later {
            return Err(FileError::Wrong(format!("it had mode {}, and is {found:?}", self.mode)));
        }
        if calls.read_file(self.file, found.size, until).await? == self.contents {
            Ok(())
        } else {
            Err(FileError::Wrong("it has other contents".to_owned()))
        }
    }
}

async fn look_up(calls: &Calls, edge: &Edge, at: Time, until: u64) -> Result<InodeId, FileError> {
    let components = vec![edge.name.clone()];
    let walk = pb::Walk { start: edge.directory.0, components, at: at.0, ..Default::default() };
    match calls.walk(walk, until).await? {
        Ok(Answer::Walk(reply)) if reply.stopped.is_none() => Ok(InodeId(reply.inode)),
        Ok(other) => Err(FileError::Wrong(format!("Walk answered {other:?}"))),
        Err(error) => Err(FileError::Refused(error, 0)),
    }
}

/// Reads all promised versions from a cluster that has settled.
pub(crate) fn check(world: &mut World) -> Result<Vec<Violation>, Violation> {
    let promises = world.common.promises.take();
    world.run_task(async move |port| {
        let calls = Calls::join(port).await;
        let mut broken = Vec::new();
        for promise in promises {
            broken.extend(promise.read(&calls).await.err().and_then(|error| promise.broken(&calls, &error)));
        }
        broken
    })
}
