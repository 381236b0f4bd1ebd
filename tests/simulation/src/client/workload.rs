//! The client workload: random operations on names shared with other clients and on private names.
//!
//! Each client keeps a simple model of its private names (the current target, and since when) and checks
//! replies against it immediately. Anything that it cannot check immediately is recorded as a claim in the
//! history and checked at the end.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use eggs_proto::pass::Pass;
use eggs_proto::{BlockId, BlockServiceId, InodeId, Retry, ServiceError, ShardError, Time, pb};

use super::calls::Calls;
use super::port::Port;
use super::shared_holds::Reader;
use super::traps::Trap;
use crate::WorkloadKind;
use crate::check::versions::Key;
use crate::history::{Claim, Edge, Expect, History, Outcome};
use crate::kernel::MILLISECOND;
use crate::nodes::bucket::SharedBucket;
use crate::violation::Check;

/// Names that all clients use.
pub(crate) const SHARED_NAMES: &[&str] = &["a", "b", "c", "d", "e"];
/// Number of private names that a client uses in each directory.
pub(super) const OWN_NAMES: usize = 4;
/// Number of recently used shared names to remember.
const RECENT_MAX: usize = 24;
/// Percentage of changes that the client reads back immediately.
const READ_BACK_PERCENT: u32 = 35;
/// Maximum number of directories known to all clients. No new ones are created beyond this limit.
pub(super) const DIRECTORIES_MAX: usize = 24;
pub(super) const FILE_BYTES_MAX: usize = 100_000;
pub(super) const SMALL_BYTES_MAX: usize = 256;

/// Mask of the permission bits in a mode.
pub(crate) const MODE_BITS: u32 = 0o7777;

/// State shared by all clients of a run.
#[derive(Default)]
pub(crate) struct Common {
    pub seed: u64,
    pub shards: usize,
    /// The bucket. Only the `tiers`, `backups` and `offsite` workloads have one.
    pub bucket: Option<SharedBucket>,
    pub backups: RefCell<crate::check::backups::Ledger>,
    pub history: RefCell<History>,
    /// Directories that some client has seen. Removed directories stay in the list for a while.
    pub directories: RefCell<Vec<InodeId>>,
    /// Recently created shared names and their targets.
    pub recent: RefCell<VecDeque<(Edge, InodeId)>>,
    /// Number of operations still to be started, across all clients.
    pub left: Cell<usize>,
    /// Tells the janitor to stop. Its remaining work is done once the cluster is idle.
    pub janitor_rests: Cell<bool>,
    /// Files whose blocks are being moved, so that other operations can race with the move.
    pub moving: RefCell<Vec<InodeId>>,
    /// Blocks of spans that were missing although their disks were available.
    pub missing: RefCell<Vec<(InodeId, BlockServiceId, BlockId)>>,
    pub stamps: RefCell<super::mounting::Stamps>,
    pub witnessed: super::sharing::ObservedBlocks,
    pub leases: RefCell<crate::check::leases::Witness>,
    pub readers: RefCell<crate::check::readers::Witness>,
    /// Number of spans that the janitor repaired while faults were being injected.
    pub repaired: Cell<u64>,
    /// Virtual time since which all shards have been keeping history.
    pub raised_at: Cell<Option<u64>>,
    pub snapshots: RefCell<Vec<(InodeId, String)>>,
    /// The snapshots that the collector read first, for [`crate::Bug::LateOrder`].
    pub first_snapshots: RefCell<Option<Vec<pb::Pin>>>,
    /// Set when policies or snapshots have changed. The collector must then visit every directory, due or
    /// not.
    pub look_at_all: Cell<bool>,
    /// Number of entries that the collector has removed.
    pub collected: Cell<u64>,
    /// Transactions in progress on the coordinator, for other clients to race with.
    pub traps: RefCell<Vec<Trap>>,
    /// The last acknowledged save for each anchor.
    pub saved: RefCell<BTreeMap<u64, u32>>,
    /// Data that must stay readable in the `needs` workload. `purgeable` lists the directories that any
    /// client may purge.
    pub promises: RefCell<Vec<crate::check::needs::Promise>>,
    pub purgeable: RefCell<Vec<InodeId>>,
    /// All keys of the `versions` workload. `busy_keys` lists the ones that clients still modify.
    pub keys: RefCell<Vec<Rc<Key>>>,
    pub busy_keys: RefCell<Vec<Rc<Key>>>,
    /// Number of names used by traps so far.
    pub trap_names: Cell<u32>,
    /// Passes of users that were removed.
    pub ended: RefCell<Vec<Pass>>,
}

impl Common {
    pub fn bucket_id(&self) -> Option<BlockServiceId> {
        self.bucket.as_ref().map(|bucket| bucket.borrow().identity.service)
    }
}

/// The model of a private name: its target, and since when. After a lost reply the state is unknown, because
/// the request may still take effect.
#[derive(Debug, Clone, Copy)]
enum OwnNameState {
    Known { target: Option<InodeId>, since: Time },
    Unknown,
}

#[derive(Clone)]
pub(super) struct Workload {
    pub(super) client: usize,
    /// Prefix of this client's private names. It changes each time the client restarts.
    pub(super) prefix: String,
    pub(super) calls: Calls,
    pub(super) common: Rc<Common>,
    own: Rc<RefCell<BTreeMap<Edge, OwnNameState>>>,
    /// The edge that this client changed last.
    last: Rc<RefCell<Option<Edge>>>,
}

/// Runs a client from one start until it crashes or finishes.
pub(crate) async fn run(client: usize, life: u64, port: Port, common: Rc<Common>) {
    let mut calls = Calls::join(port).await;
    calls.writes_to_bucket = common.bucket.is_some();
    let prefix = format!("c{client}.{life}-");
    if calls.port.cluster.workload != WorkloadKind::Readers {
        return Box::pin(work(Workload::new(client, prefix, calls, common))).await;
    }
    let reader = Rc::new(Reader::new(prefix.clone(), &calls, Rc::clone(&common)));
    calls.reader = Some(Rc::clone(&reader));
    reader.beside(Box::pin(work(Workload::new(client, prefix, calls, common)))).await;
}

async fn work(workload: Workload) {
    while let Some(left) = workload.common.left.get().checked_sub(1) {
        workload.common.left.set(left);
        workload.one().await;
        // Sometimes read back the last change.
        let last = workload.last.take();
        if let Some(edge) = last.filter(|_| workload.port().chance(READ_BACK_PERCENT)) {
            workload.look_everywhere(&edge).await;
        }
        for complaint in workload.calls.complaints.take() {
            workload.common.history.borrow_mut().fail(complaint.check, complaint.message);
        }
        let pause = workload.port().below(30) as u64 * MILLISECOND;
        workload.port().sleep(pause).await;
    }
}

impl Workload {
    pub(super) fn new(client: usize, prefix: String, calls: Calls, common: Rc<Common>) -> Workload {
        Workload { client, prefix, calls, common, own: Rc::default(), last: Rc::default() }
    }

    pub(super) fn port(&self) -> &Port {
        &self.calls.port
    }

    pub(super) async fn one(&self) {
        if self.port().cluster.workload == crate::WorkloadKind::Links {
            return self.one_of_links().await;
        }
        if self.port().cluster.workload == WorkloadKind::Holds {
            return Box::pin(self.one_of_holds()).await;
        }
        if self.port().cluster.workload == WorkloadKind::Readers {
            return Box::pin(self.one_of_readers()).await;
        }
        if self.port().cluster.workload == WorkloadKind::Needs {
            return self.one_of_needs().await;
        }
        if self.port().cluster.workload == WorkloadKind::Offsite {
            return self.one_of_offsite().await;
        }
        if self.port().cluster.workload == WorkloadKind::Drives {
            return Box::pin(self.one_of_drives()).await;
        }
        if self.port().cluster.workload == WorkloadKind::Versions {
            return Box::pin(self.one_of_versions()).await;
        }
        if super::mounting::is_due(self) {
            return super::mounting::run(self.clone()).await;
        }
        if self.port().cluster.workload == crate::WorkloadKind::Leases && self.lease().await {
            return;
        }
        if self.trap().await {
            return;
        }
        let borrows = match self.port().cluster.workload {
            WorkloadKind::Loans => self.port().chance(45),
            WorkloadKind::Backups => self.port().chance(25),
            _ => false,
        };
        if borrows {
            return match self.port().below(10) {
                0..5 => self.compose().await,
                5..8 => self.purge().await,
                8 => self.restripe().await,
                _ => self.read_file().await,
            };
        }
        if self.common.bucket.is_some() && self.port().chance(55) {
            return self.one_of_tiers().await;
        }
        match self.port().below(132) {
            0..9 => self.mkdir().await,
            9..12 => self.mkdir_path().await,
            12..23 => self.rmdir().await,
            23..32 => self.put_small().await,
            32..43 => self.put_file().await,
            43..49 => self.unlink().await,
            49..55 => self.rename().await,
            55..65 => self.move_entry().await,
            65..70 => self.exchange().await,
            70..78 => self.read_file().await,
            78..83 => self.list().await,
            83..86 => drop(self.deaths(self.directory()).await),
            86..91 => self.look_at_the_past().await,
            91..94 => self.walk_path().await,
            94..97 => self.attributes_of().await,
            97..100 => self.batch().await,
            100..107 => self.undelete().await,
            107..111 => self.purge().await,
            111..116 => self.move_blocks().await,
            116..121 => self.restripe().await,
            121..129 => self.keep().await,
            _ => self.remove_with_files().await,
        }
    }

    // ---- choices ----

    pub(super) fn directory(&self) -> InodeId {
        let directories = self.common.directories.borrow();
        match directories.len() {
            0 => InodeId::ROOT,
            len => match self.port().below(len + 2) {
                0 => InodeId::ROOT,
                n => directories[n.min(len) - 1],
            },
        }
    }

    pub(super) fn name(&self) -> Bytes {
        if self.port().chance(55) {
            return Bytes::from_static(SHARED_NAMES[self.port().below(SHARED_NAMES.len())].as_bytes());
        }
        format!("{}{}", self.prefix, self.port().below(OWN_NAMES)).into()
    }

    pub(super) fn edge(&self) -> Edge {
        Edge { directory: self.directory(), name: self.name() }
    }

    /// Returns an edge that probably points to a directory.
    pub(super) fn used_directory(&self) -> Edge {
        let recent = self.common.recent.borrow();
        let directories: Vec<&Edge> =
            recent.iter().filter(|(_, target)| target.is_directory()).map(|(edge, _)| edge).collect();
        match directories.len() {
            0 => self.edge(),
            len => directories[self.port().below(len)].clone(),
        }
    }

    /// Returns an edge that probably exists.
    pub(super) fn used_edge(&self) -> Edge {
        let own = self.own.borrow();
        if !own.is_empty() && self.port().chance(40) {
            let at = self.port().below(own.len());
            if let Some((edge, _)) = own.iter().nth(at) {
                return edge.clone();
            }
        }
        drop(own);
        let recent = self.common.recent.borrow();
        if !recent.is_empty() && self.port().chance(75) {
            let at = self.port().below(recent.len());
            return recent[at].0.clone();
        }
        drop(recent);
        self.edge()
    }

    pub(super) fn replace(&self) -> pb::Replace {
        if self.port().chance(50) { pb::Replace::File } else { pb::Replace::Refuse }
    }

    pub(super) fn is_own(&self, edge: &Edge) -> bool {
        edge.name.starts_with(self.prefix.as_bytes())
    }

    // ---- recording the history ----

    /// Records the start of an operation. `claims` lists its possible effects, in case the reply never
    /// arrives.
    pub(super) fn begin(&self, what: String, claims: Vec<Claim>) -> u32 {
        let now = self.port().now();
        let seen = self.port().heard();
        let mut history = self.common.history.borrow_mut();
        let id = history.begin(self.client, what, now, seen);
        history.begun(id).possible.clone_from(&claims);
        history.begun(id).claims = claims;
        id
    }

    /// Records that the client stopped waiting for the reply. Any of the operation's possible effects may
    /// still occur.
    pub(super) fn gave_up(&self, id: u32) {
        let claims = self.common.history.borrow().get(id).map(|operation| operation.claims.clone());
        self.end(id, Outcome::Unknown, claims.unwrap_or_default());
    }

    pub(super) fn end(&self, id: u32, outcome: Outcome, claims: Vec<Claim>) {
        let now = self.port().now();
        let heard = self.port().heard();
        for claim in &claims {
            self.compare(id, outcome, claim);
            if let (Outcome::Acknowledged, Claim::Born { edge, .. } | Claim::Died { edge, .. }) =
                (outcome, claim)
            {
                *self.last.borrow_mut() = Some(edge.clone());
            }
            if let (Outcome::Acknowledged, Claim::Born { edge, target: Some(target), .. }) = (outcome, claim)
                && SHARED_NAMES.iter().any(|name| edge.name == name.as_bytes())
            {
                let mut recent = self.common.recent.borrow_mut();
                recent.push_back((edge.clone(), *target));
                if recent.len() > RECENT_MAX {
                    recent.pop_front();
                }
            }
        }
        let mut history = self.common.history.borrow_mut();
        let operation = history.begun(id);
        operation.claims = claims;
        operation.outcome = outcome;
        if outcome != Outcome::Unknown {
            operation.returned = Some(now);
            operation.heard = heard;
        }
    }

    /// Records that the operation was refused, for the reason given by the claim.
    pub(super) fn refused(&self, id: u32, because: Claim) {
        self.end(id, Outcome::Refused, vec![because]);
    }

    /// Records a failure: operation `id` got an impossible reply.
    pub(super) fn fail(&self, id: u32, what: &str) {
        self.fail_check(Check::Answers, id, what);
    }

    pub(super) fn fail_check(&self, check: Check, id: u32, what: &str) {
        let mut history = self.common.history.borrow_mut();
        let operation = history.get(id).map(|operation| operation.what.clone()).unwrap_or_default();
        history.fail(check, format!("operation {id} ({operation}): {what}"));
    }

    /// Checks a claim about a private name against the model. No other client changes these names, so the
    /// claim must match immediately.
    pub(super) fn compare(&self, id: u32, outcome: Outcome, claim: &Claim) {
        let now = self.port().heard();
        let mut own = self.own.borrow_mut();
        let (edge, after, at) = match claim {
            Claim::Born { edge, target, at } if self.is_own(edge) => (edge, *target, at),
            Claim::Died { edge, at, .. } if self.is_own(edge) => (edge, None, at),
            Claim::Saw { edge, expect, at } if self.is_own(edge) => {
                let Some(OwnNameState::Known { target, since }) = own.get(edge) else { return };
                // The entry may be a placeholder, which does not appear in history. The checkers know which
                // entries are placeholders.
                let may_be_hidden =
                    *expect == Expect::Absent && at.is_some() && outcome == Outcome::Acknowledged;
                if at.is_none_or(|at| at >= *since) && !expect.holds(*target) && !may_be_hidden {
                    let model = target.map_or("nothing".to_owned(), |target| target.to_string());
                    drop(own);
                    self.fail(id, &format!("saw {expect:?} at {edge:?}, where {model} should be"));
                }
                return;
            }
            _ => return,
        };
        let known = outcome == Outcome::Acknowledged && !matches!(own.get(edge), Some(OwnNameState::Unknown));
        let since = at.unwrap_or(now);
        let new = if known { OwnNameState::Known { target: after, since } } else { OwnNameState::Unknown };
        own.insert(edge.clone(), new);
    }

    /// Records a shard's refusal of a write as claims.
    pub(super) fn end_refused(&self, id: u32, edge: &Edge, error: ShardError, at: Time) {
        let saw = |expect| vec![Claim::Saw { edge: edge.clone(), expect, at: Some(at) }];
        let claims = match error {
            ShardError::Exists => saw(Expect::Present),
            ShardError::IsDirectory => saw(Expect::Directory),
            ShardError::NotFound => vec![Claim::Gone(edge.directory)],
            // The shard kept replying "later" until the client timed out, so the operation did not take
            // effect.
            error if error.retry() != Retry::Never => Vec::new(),
            error => return self.fail(id, &format!("refused with {error:?}")),
        };
        self.end(id, Outcome::Refused, claims);
    }
}
