//! The `readers` workload: clients with read delegations repeatedly read a few directories and occasionally
//! change them.
//!
//! The changes come from the other workloads, and all requests pass through [`super::shared_holds`]. This
//! module does not check replies: `check/readers` compares each reply that was served from memory with the
//! shard's state.

use std::future::poll_fn;
use std::pin::pin;

use bytes::Bytes;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Request;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};

use super::workload::{MODE_BITS, SHARED_NAMES, Workload};
use crate::history::{Edge, Outcome};
use crate::kernel::{MICROSECOND, MILLISECOND, SECOND};

/// The number of directories, small enough that all readers revisit each one.
const DIRECTORIES: usize = 5;
/// The length of a phase. Every third phase has no changes, so that recalled delegations are granted again.
const PHASE: u64 = 4 * SECOND;
/// The percentage of turns that make a change, outside the quiet phases.
const CHANGES: u32 = 55;
/// The percentage of choices that pick the phase's hot directory, where grants, recalls and writes contend.
const HOT: u32 = 60;
const LOOKS_PER_TURN: usize = 16;
/// A short timeout, so that a reader keeps answering from memory while a shard is offline.
const PATIENCE: u64 = 700 * MILLISECOND;

impl Workload {
    pub(super) async fn one_of_readers(&self) {
        let is_quiet = (self.port().now() / PHASE) % 3 == 2;
        if self.common.directories.borrow().len() < DIRECTORIES && self.port().chance(50) {
            return self.mkdir().await;
        }
        if is_quiet || !self.port().chance(CHANGES) {
            return self.look_around().await;
        }
        match self.port().below(100) {
            0..6 => drop(self.race().await),
            6..18 => self.put_small_at(self.hot_edge(), pb::Replace::File).await,
            18..26 => self.unlink_edge(&self.hot_edge(), None).await,
            26..44 => drop(self.change_attributes().await),
            44..52 => self.put_file().await,
            52..76 => self.one_of_links().await,
            76..81 => self.rename().await,
            81..87 => self.move_entry().await,
            87..89 => self.mkdir().await,
            89..93 => self.rmdir().await,
            93..95 => self.restripe().await,
            _ => Box::pin(self.one_of_holds()).await,
        }
    }

    fn hot_directory(&self) -> InodeId {
        let directories = self.common.directories.borrow().clone();
        let phase = (self.port().now() / PHASE) as usize;
        let hot = directories.get(phase % (directories.len() + 1)).copied().unwrap_or(InodeId::ROOT);
        if self.port().chance(HOT) { hot } else { self.directory() }
    }

    fn shared_name(&self) -> Bytes {
        SHARED_NAMES[self.port().below(SHARED_NAMES.len())].into()
    }

    fn hot_edge(&self) -> Edge {
        Edge { directory: self.hot_directory(), name: self.shared_name() }
    }

    async fn look(&self, at: InodeId, request: Request) -> Option<Reply> {
        self.calls.read(at.shard(), request, self.port().now() + PATIENCE).await.ok()?.ok()
    }

    /// Walks a path and returns the inode at which the walk ended.
    async fn look_up(&self, start: InodeId, components: Vec<Bytes>) -> Option<InodeId> {
        let want_attributes = self.port().chance(80);
        let walk =
            pb::Walk { start: start.0, components, want_attributes, knows_links: true, ..Default::default() };
        let Reply::Walk(reply) = self.look(start, Request::Walk(walk)).await? else { return None };
        Some(InodeId(reply.inode))
    }

    async fn look_around(&self) {
        let id = self.begin("look".to_owned(), Vec::new());
        let mut found = InodeId::ROOT;
        for _ in 0..LOOKS_PER_TURN {
            let held = self.common.readers.borrow().held.filter(|_| self.port().chance(4));
            let directory = held.unwrap_or_else(|| self.hot_directory());
            match self.port().below(10) {
                0..5 => found = self.look_up(directory, vec![self.shared_name()]).await.unwrap_or(found),
                5 => drop(self.look_up(directory, vec![self.shared_name(), self.shared_name()]).await),
                6..8 => drop(self.look(found, Request::Stat(pb::Stat { inode: found.0, at: 0 })).await),
                _ => self.look_at_names(directory).await,
            }
            self.port().sleep(self.port().below(25) as u64 * MILLISECOND).await;
        }
        self.end(id, Outcome::Acknowledged, Vec::new());
    }

    /// Lists a directory, sometimes in pages.
    async fn look_at_names(&self, directory: InodeId) {
        let limit = if self.port().chance(20) { 3 } else { 0 };
        let want_attributes = self.port().chance(70);
        let mut list = pb::List { directory: directory.0, limit, want_attributes, ..Default::default() };
        while let Some(Reply::List(mut page)) = self.look(directory, Request::List(list.clone())).await
            && let Some(last) = page.entries.pop().filter(|_| page.more)
        {
            list.after_name = last.name;
        }
    }

    /// Looks up a name while another client creates it. The directory is new, so no pause prevents the shard
    /// from granting a delegation on it.
    async fn race(&self) -> Option<()> {
        let id = self.begin("race".to_owned(), Vec::new());
        let directory = self.own_directory(id).await?;
        let name = self.shared_name();
        let put =
            Op::PutSmall(pb::PutSmall { directory: directory.0, name: name.clone(), ..Default::default() });
        let other = self.calls.without_reader();
        let mut writing = pin!(other.write(directory.shard(), vec![put], other.patience()));
        let mut looking = pin!(async {
            self.port().sleep(self.port().below(1500) as u64 * MICROSECOND).await;
            self.look_up(directory, vec![name.clone()]).await;
            std::future::pending::<()>().await;
        });
        let both = poll_fn(|context| {
            let _ = looking.as_mut().poll(context);
            writing.as_mut().poll(context)
        });
        both.await.ok()?;
        self.look_up(directory, vec![name.clone()]).await;
        self.end(id, Outcome::Acknowledged, Vec::new());
        Some(())
    }

    /// Changes an inode's attributes or policy without changing any name. If the chosen name does not exist,
    /// its directory is changed instead.
    async fn change_attributes(&self) -> Option<()> {
        let edge = self.hot_edge();
        let inode = self.look_up(edge.directory, vec![edge.name]).await?;
        let id = self.begin(format!("chmod {inode}"), Vec::new());
        let op = if inode.is_directory() && self.port().chance(30) {
            let stripe = Some(pb::StripePolicy { cell_size: 4096 << self.port().below(4) });
            let value = Some(pb::Policies { stripe, ..Default::default() });
            Op::SetPolicy(pb::SetPolicy {
                directory: inode.0,
                kind: pb::PolicyKind::PolicyStripe.into(),
                value,
            })
        } else {
            Op::SetAttributes(pb::SetAttributes {
                inode: inode.0,
                mode: Some(id & MODE_BITS),
                ..Default::default()
            })
        };
        self.write_at(inode.0, op).await?;
        self.end(id, Outcome::Acknowledged, Vec::new());
        Some(())
    }
}
