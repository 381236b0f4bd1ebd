//! A client that manages access: it adds users, logs in as them, removes them, and uses invitations. With the
//! reader role, it tries to make a change through each service.
//!
//! No other client manages access, so this client can predict every reply. The exception is below level 3,
//! when an earlier reply was lost.

use std::rc::Rc;

use bytes::Bytes;
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::pass::Pass;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::pb::{crossdir_request, shard_request, write_op};
use eggs_proto::{CrossdirError, InodeId, RegistryError, ServiceError, ShardError, pb};
use rand::Rng;

use super::calls::{Calls, GaveUp, refusal};
use super::port::Port;
use super::workload::{Common, SHARED_NAMES};
use crate::WorkloadKind;
use crate::kernel::{MILLISECOND, SECOND};
use crate::violation::Check;

/// How long the client waits for a reply.
const PATIENCE: u64 = 10 * SECOND;
/// The percentage of rounds in which the client closes the cluster.
const CLOSES: u32 = 10;

struct AccessAdmin {
    calls: Calls,
    common: Rc<Common>,
}

/// Runs the client from one start until the other clients have finished their operations.
pub(crate) async fn run(life: u64, port: Port, common: Rc<Common>) {
    let calls = Calls::join(port).await;
    let keeper = AccessAdmin { calls, common };
    let mut round = 0;
    while keeper.common.left.get() > 0 {
        round += 1;
        keeper.calls.refresh().await;
        let is_upgraded = keeper.calls.map.borrow().level >= LEVEL_PAST;
        if is_upgraded {
            if keeper.calls.port.chance(CLOSES) {
                let _ = keeper.ask(Op::Close(pb::Close {})).await;
            }
            keeper.user(format!("user{life}-{round}")).await;
            keeper.invitation().await;
        }
        for complaint in keeper.calls.complaints.take() {
            keeper.common.history.borrow_mut().fail(complaint.check, complaint.message);
        }
        let pause = keeper.calls.port.below(2000) as u64 * MILLISECOND;
        keeper.calls.port.sleep(pause).await;
    }
}

impl AccessAdmin {
    async fn ask(&self, op: Op) -> Result<Answer, GaveUp> {
        self.calls.registry(op, self.calls.port.now() + PATIENCE).await
    }

    fn fail(&self, what: String) {
        self.common.history.borrow_mut().fail(Check::Access, what);
    }

    /// Returns a random login secret or invitation number.
    fn secret(&self) -> Bytes {
        let mut secret = vec![0; 32];
        self.calls.port.random(|rng| rng.fill_bytes(&mut secret));
        secret.into()
    }

    /// Adds a user, logs in, removes the user, and checks that the login then fails (RG-25).
    async fn user(&self, name: String) {
        let secret = self.secret();
        let role = pb::UserRole::Reader.into();
        let secret_hash = hash(&secret);
        let add = pb::AddUser { name: name.clone(), role, secret_hash, ..Default::default() };
        if !matches!(self.ask(Op::AddUser(add)).await, Ok(Answer::Authority(_))) {
            return;
        }
        let login = pb::GetPass { name: name.clone(), secret };
        let pass = match self.ask(Op::GetPass(login.clone())).await {
            Ok(Answer::Pass(pass)) => {
                self.reader(&pass.text).await;
                Pass::open(&pass.text, &self.calls.port.cluster.pass_key())
            }
            Ok(other) => return self.fail(format!("user {name} was added, and its login gives {other:?}")),
            Err(GaveUp) => None,
        };
        if self.calls.port.cluster.workload == WorkloadKind::Backups {
            self.grant(&name).await;
        }
        let is_remembered = self.calls.registry_remembers();
        match self.ask(Op::RemoveUser(pb::RemoveUser { name: name.clone() })).await {
            Ok(Answer::Registered(_)) => {}
            // The registry remembers its replies, so even a retried removal must succeed (RG-31).
            Ok(other) if is_remembered => {
                return self.fail(format!("the removal of user {name} gives {other:?}"));
            }
            // The reply to an earlier attempt was lost.
            Ok(Answer::Error(error)) if error.code == RegistryError::NotFound.code() => {}
            Ok(_) | Err(GaveUp) => return,
        }
        self.common.ended.borrow_mut().extend(pass);
        match self.ask(Op::GetPass(login)).await {
            Ok(Answer::Error(_)) | Err(GaveUp) => {}
            Ok(other) => self.fail(format!("user {name} was removed, and its login gives {other:?}")),
        }
    }

    /// Creates an area, whose number no restored cluster may reuse (BK-4).
    async fn grant(&self, user: &str) {
        let Some(directory) = self.common.directories.borrow().last().copied() else { return };
        let role = pb::UserRole::Writer.into();
        let grant =
            pb::SetGrant { user: user.to_owned(), directory: directory.0, role, ..Default::default() };
        let _ = self.ask(Op::Close(pb::Close {})).await;
        let _ = self.ask(Op::SetGrant(grant)).await;
    }

    /// Checks WI-9: a reader may read everything but change nothing. If a reader does change a name, the
    /// history check reports an unattributed change.
    async fn reader(&self, pass: &str) {
        let calls = self.calls.with_pass(pass.to_owned());
        let root = InodeId::ROOT;
        let name = Bytes::from_static(SHARED_NAMES[0].as_bytes());
        let until = || calls.port.now() + PATIENCE;
        let stat = shard_request::Op::Stat(pb::Stat { inode: root.0, at: 0 });
        let seen = calls.read(root.shard(), stat, until()).await;
        if let Ok(Err(error)) = seen {
            self.fail(format!("a reader looked at the root, and was refused: {error}"));
        }
        let unlink = pb::Unlink { directory: root.0, name: name.clone(), expected: 0, ..Default::default() };
        let unlinked = calls.write(root.shard(), vec![write_op::Op::Unlink(unlink)], until()).await;
        let mkdir = pb::Mkdir { parent: root.0, name, ..pb::Mkdir::default() };
        let made = calls.crossdir(crossdir_request::Op::Mkdir(mkdir), until()).await;
        let pinned = calls.registry(Op::PutPin(pb::PutPin::default()), until()).await;
        let refused = [
            unlinked.map(|results| results.first().and_then(refusal) == Some(ShardError::Unauthorized)),
            made.map(|made| made == Err(CrossdirError::Unauthorized)),
            pinned.map(|answer| {
                matches!(answer, Answer::Error(error) if error.code == RegistryError::Unauthorized.code())
            }),
        ];
        if refused.iter().any(|refused| matches!(refused, Ok(false))) {
            self.fail(format!("a reader tried to change the cluster. Was it refused? {refused:?}"));
        }
    }

    /// Checks that an invitation admits at most one host (RG-26). The invite and the join are both repeated
    /// as new requests.
    async fn invitation(&self) {
        let number = self.secret();
        let invite = Op::Invite(pb::Invite { number_hash: hash(&number) });
        let mut hosts = 0;
        for _ in 0..2 {
            let _ = self.ask(invite.clone()).await;
            for _ in 0..2 {
                let joined = self.ask(Op::Join(pb::Join { number: number.clone() })).await;
                hosts += u32::from(matches!(joined, Ok(Answer::Join(_))));
            }
        }
        if hosts > 1 {
            self.fail(format!("one invitation has let {hosts} hosts in"));
        }
    }
}

fn hash(secret: &[u8]) -> Bytes {
    Bytes::copy_from_slice(blake3::hash(secret).as_bytes())
}
