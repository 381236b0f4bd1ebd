//! The `needs` workload: clients create versions that each have a single need, while other clients purge and
//! restripe and the collector runs.
//!
//! Each case has two new directories. Its *home* keeps history forever if the need relies on that. Its
//! *scratch* directory keeps no history, and any client may purge it at any time. A case ends without a
//! [`Promise`] if one of its requests is not acknowledged.

use eggs_client_core::needs::Need;
use eggs_proto::limits::{IN_USE, PAST_ATTRIBUTES_MAX};
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op as RegistryOp;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as WriteAnswer;
use eggs_proto::retention::ALL_TIME;
use eggs_proto::{InodeId, Time, pb};

use super::alone::DirectoryOpRoute;
use super::calls::refusal;
use super::files::NewFile;
use super::workload::{SMALL_BYTES_MAX, Workload};
use crate::bug::Bug;
use crate::check::needs::{Access, Promise};
use crate::history::{Edge, Outcome, contents};
use crate::kernel::SECOND;

/// A file size large enough for both replicated spans and spans with parity.
const FILE_BYTES_MAX: usize = 12_000;
/// The number of newest directories that most purges target, because their cases are still running.
const NEWEST: usize = 4;

/// A version, the operation that has written it, and an instant at which it had its name.
#[derive(Clone, Copy)]
struct Written {
    file: InodeId,
    maker: u32,
    at: Time,
}

/// One name in each directory of a case.
struct Case {
    home: Edge,
    scratch: Edge,
}

impl Workload {
    pub(super) async fn one_of_needs(&self) {
        if self.common.raised_at.get().is_none() {
            return self.port().sleep(SECOND).await;
        }
        match self.port().below(100) {
            0..8 => self.play(self.some_need()).await,
            8..75 => self.purge_any().await,
            75..82 => self.restripe_any().await,
            _ => self.check_any().await,
        };
    }

    /// Picks a need. If the planted bug targets a need, only that need is used, so that no other need can
    /// catch the bug.
    fn some_need(&self) -> Need {
        let needs = Need::ALL.into_iter().filter(|&need| Bug::against(need).is_some()).collect::<Vec<_>>();
        let planted = needs.iter().find(|&&need| self.port().cluster.bug == Bug::against(need));
        *planted.unwrap_or_else(|| &needs[self.port().below(needs.len())])
    }

    async fn play(&self, need: Need) -> Option<()> {
        let id = self.begin(format!("need-{}", need.name()), Vec::new());
        let is_kept = matches!(need, Need::Retention | Need::OldName | Need::HardLink);
        let home = self.name_in_new(InodeId::ROOT, if is_kept { ALL_TIME } else { 0 }).await?;
        // Directories in the root are spread over the shards.
        let parent = if self.port().chance(50) { InodeId::ROOT } else { home.directory };
        let case = Case { scratch: self.name_in_new(parent, 0).await?, home };
        let (Written { file, maker, .. }, access) = match need {
            Need::Name => self.move_home(&case).await?,
            Need::Retention => self.delete_at_home(&case).await?,
            Need::OldName => self.delete_elsewhere(&case).await?,
            Need::HardLink => self.replace_linked(&case).await?,
            Need::Borrower => self.delete_lender(&case).await?,
            Need::LockedSnapshot => self.delete_locked(&case).await?,
            Need::Snapshot => self.delete_pinned(&case).await?,
            Need::InUse => self.delete_open(&case).await?,
            Need::ObjectLock => return None,
        };
        let contents = self.common.history.borrow().contents(self.common.seed, maker)?.into();
        let promise = Promise { need, access, file, mode: Self::attributes(maker).mode, contents };
        self.common.promises.borrow_mut().push(promise);
        self.end(id, Outcome::Acknowledged, Vec::new());
        self.purge_directory(case.scratch.directory).await
    }

    // ---- the cases ----

    async fn move_home(&self, Case { home, scratch }: &Case) -> Option<(Written, Access)> {
        let written = self.write_new(scratch).await?;
        self.move_written(written, scratch, home).await?;
        Some((written, Access::Name(home.clone(), Time::ZERO)))
    }

    async fn delete_at_home(&self, Case { home, .. }: &Case) -> Option<(Written, Access)> {
        let written = self.write_new(home).await?;
        self.unlink_edge(home, None).await;
        Some((written, Access::Name(home.clone(), written.at)))
    }

    async fn delete_elsewhere(&self, Case { home, scratch }: &Case) -> Option<(Written, Access)> {
        let written = self.write_new(home).await?;
        self.move_written(written, home, scratch).await?;
        self.unlink_edge(scratch, None).await;
        Some((written, Access::Name(home.clone(), written.at)))
    }

    async fn replace_linked(&self, Case { home, scratch }: &Case) -> Option<(Written, Access)> {
        let first = self.write_new(home).await?;
        let found = pb::Attributes { inode: first.file.0, ..Default::default() };
        self.hard_link((home.clone(), found), scratch.clone()).await;
        // Unlike the first version, this one never has an entry outside the anchor.
        let second = self.write_next(home, first).await?;
        self.write_next(home, second).await?;
        for edge in [home, scratch].into_iter().filter(|_| self.port().chance(50)) {
            self.unlink_and_mark(edge.clone()).await;
        }
        let needed = if self.port().chance(25) { first } else { second };
        Some((needed, Access::Name(home.clone(), needed.at)))
    }

    async fn delete_lender(&self, Case { home, scratch }: &Case) -> Option<(Written, Access)> {
        let lender = self.write_new(scratch).await?;
        let (file, maker) = self.borrow_as((lender.file, lender.maker), home).await?;
        self.unlink_edge(scratch, None).await;
        Some((Written { file, maker, at: Time::ZERO }, Access::Name(home.clone(), Time::ZERO)))
    }

    /// Deletes a file that only a snapshot keeps. The file's mode changes many times after the snapshot's
    /// instant (SH-20).
    async fn delete_pinned(&self, case: &Case) -> Option<(Written, Access)> {
        let written = self.write_new(&case.home).await?;
        let inode = written.file.0;
        let chmod =
            |mode| Op::SetAttributes(pb::SetAttributes { inode, mode: Some(mode), ..Default::default() });
        let changes = (0..PAST_ATTRIBUTES_MAX as u32 + 4).map(chmod).collect();
        self.calls.write(written.file.shard(), changes, self.calls.patience()).await.ok()?;
        self.pin_home(written, case, 0).await?;
        self.delete_anywhere(written, case).await?;
        Some((written, Access::Name(case.home.clone(), written.at)))
    }

    async fn delete_locked(&self, case: &Case) -> Option<(Written, Access)> {
        let written = self.write_new(&case.home).await?;
        let pin = self.pin_home(written, case, u64::MAX).await?;
        self.delete_anywhere(written, case).await?;
        // The promise must hold no matter how far the attacker gets.
        self.steal(pin, [case.scratch.directory, case.home.directory]).await;
        Some((written, Access::Name(case.home.clone(), written.at)))
    }

    /// Deletes a file that two programs have opened and only one has closed again.
    async fn delete_open(&self, case: &Case) -> Option<(Written, Access)> {
        let written = self.write_new(&case.home).await?;
        // Use only half of the period, because clocks jump and drift.
        let until = self.port().now() + IN_USE.as_nanos() as u64 / 2;
        for (holder, release) in [(1, false), (2, false), (1, true)] {
            let op = pb::HoldFiles { files: vec![written.file.0], holder, release, is_written: false };
            self.acknowledged(written.file, Op::HoldFiles(op)).await?;
        }
        self.delete_anywhere(written, case).await?;
        Some((written, Access::Open { until }))
    }

    // ---- steps of the cases ----

    async fn name_in_new(&self, parent: InodeId, keep_ns: u64) -> Option<Edge> {
        let directory = self.make(self.trap_name(parent), DirectoryOpRoute::Any).await?;
        let set = Some(pb::Kept { keep_ns: Some(keep_ns), ..Default::default() });
        let op = pb::SetRetention { directory: directory.0, set, now: true, ..Default::default() };
        self.acknowledged(directory, Op::SetRetention(op)).await?;
        self.common.purgeable.borrow_mut().extend((keep_ns == 0).then_some(directory));
        Some(self.trap_name(directory))
    }

    async fn pin_home(&self, written: Written, case: &Case, locked_until: u64) -> Option<pb::Pin> {
        let pin = Some(pb::Pin {
            name: "needs".to_owned(),
            directory: case.home.directory.0,
            instant: written.at.0,
            locked_until,
            ..Default::default()
        });
        let op = RegistryOp::PutPin(pb::PutPin { pin, is_of_now: false });
        let RegistryAnswer::Pin(pin) = self.calls.registry(op, self.calls.patience()).await.ok()? else {
            return None;
        };
        Some(pin)
    }

    async fn acknowledged(&self, inode: InodeId, op: Op) -> Option<WriteAnswer> {
        self.write_at(inode.0, op).await.filter(|result| refusal(result).is_none())?.result
    }

    /// Records a write, and returns its id and contents.
    fn begin_put(&self, edge: &Edge, size: usize) -> (u32, Vec<u8>) {
        let maker = self.begin(format!("put {edge:?} {size} bytes"), Self::born_unknown(edge));
        self.set_size(maker, size);
        (maker, contents(self.common.seed, maker, size as u32))
    }

    fn end_written(&self, maker: u32, edge: &Edge, link: &pb::LinkReply) -> Written {
        self.linked(maker, edge, link, link.created_at);
        Written { file: InodeId(link.inode), maker, at: Time(link.created_at) }
    }

    async fn write_new(&self, edge: &Edge) -> Option<Written> {
        let (maker, contents) = self.begin_put(edge, 1 + self.port().below(FILE_BYTES_MAX));
        let file = NewFile {
            directory: edge.directory,
            name: edge.name.clone(),
            replace: pb::Replace::Refuse,
            attributes: Self::attributes(maker),
            contents: &contents,
            abandon_after: None,
        };
        let (link, _) = self.calls.write_file(&file, self.calls.patience()).await.ok()??;
        Some(self.end_written(maker, edge, &link))
    }

    /// Publishes the next version under all names of the file, as a mount does.
    async fn write_next(&self, edge: &Edge, before: Written) -> Option<Written> {
        let (maker, contents) = self.begin_put(edge, SMALL_BYTES_MAX);
        let op = Op::PutSmall(pb::PutSmall {
            directory: edge.directory.0,
            name: edge.name.clone(),
            bytes: contents.into(),
            attributes: Some(Self::attributes(maker)),
            more: Some(pb::MoreAttributes { identity: before.file.0, ..Default::default() }),
            replace: pb::Replace::File.into(),
            expected: before.file.0,
            ..Default::default()
        });
        let WriteAnswer::Link(link) = self.acknowledged(edge.directory, op).await? else { return None };
        Some(self.end_written(maker, edge, &link))
    }

    async fn move_written(&self, written: Written, from: &Edge, to: &Edge) -> Option<()> {
        self.move_to((from.clone(), written.file), to.clone(), pb::Replace::Refuse, DirectoryOpRoute::Any)
            .await
            .then_some(())
    }

    async fn delete_anywhere(&self, written: Written, Case { home, scratch }: &Case) -> Option<()> {
        let moves = self.port().chance(60);
        if moves {
            self.move_written(written, home, scratch).await?;
        }
        self.unlink_edge(if moves { scratch } else { home }, None).await;
        Some(())
    }

    // ---- concurrent operations of other clients ----

    async fn purge_any(&self) -> Option<()> {
        let all = self.common.purgeable.borrow().len();
        let back = self.port().below(if self.port().chance(70) { NEWEST } else { all.max(1) });
        let directory = *self.common.purgeable.borrow().iter().nth_back(back)?;
        self.purge_directory(directory).await
    }

    fn some_promise(&self) -> Option<Promise> {
        let promises = self.common.promises.borrow();
        promises.get(self.port().below(promises.len().max(1))).cloned()
    }

    async fn restripe_any(&self) -> Option<()> {
        let file = pb::StoredFile { file: self.some_promise()?.file.0, ..Default::default() };
        let id = self.begin("restripe".to_owned(), Vec::new());
        let outcome = self.calls.with_secret().replace_contents(&file, self.port().now() + 20 * SECOND).await;
        self.end_moved(id, outcome);
        Some(())
    }

    async fn check_any(&self) -> Option<()> {
        let broken = self.some_promise()?.check_among_faults(&self.calls).await?;
        self.common.history.borrow_mut().fail(broken.check, broken.message);
        Some(())
    }
}
