//! Simulated clients. Each is one task that runs a random workload, call by call, through the retry loop of
//! `base/wire/core` and the state machines of `client/core`.
//!
//! The task is a future that the simulation polls whenever an event arrives for it. There is no executor or
//! waker, and the only clock is the simulation's.

pub(crate) mod access;
mod alone;
mod aside;
mod backing;
mod borrowing;
pub(crate) mod calls;
mod changing;
pub(crate) mod collecting;
mod crossing;
pub(crate) mod files;
mod fitting;
mod holding;
pub(crate) mod janitor;
mod keeping;
pub(crate) mod keys;
mod leasing;
mod linking;
mod looking;
mod mounting;
mod moving;
mod needing;
pub(crate) mod port;
mod probing;
mod propagating;
mod purging;
mod reading;
mod recovering;
mod removing;
mod reserving;
pub(crate) mod restriping;
mod retention;
mod reviving;
mod shared_holds;
pub(crate) mod sharing;
mod stealing;
mod tiering;
pub(crate) mod traps;
mod versioning;
mod waiting;
pub(crate) mod workload;

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use rand::Rng;

use crate::kernel::{Envelope, Kernel, Timer};
use crate::nodes::{Cluster, NodeContext, Process};
use port::Port;

pub(crate) type Task = Pin<Box<dyn Future<Output = ()>>>;

/// A factory that creates a client's task each time the client starts.
pub(crate) type Program = Rc<dyn Fn(&NodeContext, Port) -> Task>;

pub(crate) struct Client {
    pub me: NodeContext,
    pub cluster: Cluster,
    port: Port,
    program: Program,
    task: Option<Task>,
}

impl Client {
    pub fn new(me: NodeContext, cluster: Cluster, program: Program) -> Client {
        let port = Port::new(&me, &cluster, 0);
        Client { me, cluster, port, program, task: None }
    }

    /// Starts a new process lifetime with this task.
    pub fn begin(&mut self, kernel: &mut Kernel, task: impl FnOnce(Port) -> Task) {
        self.port = Port::new(&self.me, &self.cluster, kernel.rng.next_u64());
        self.port.set_now(kernel.now);
        self.task = Some(task(self.port.clone()));
        self.poll(kernel);
    }

    pub fn is_done(&self) -> bool {
        self.task.is_none()
    }

    fn poll(&mut self, kernel: &mut Kernel) {
        self.port.set_now(kernel.now);
        let Some(task) = &mut self.task else { return };
        let polled = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if polled == Poll::Ready(()) {
            self.task = None;
        }
        self.port.flush(kernel, &self.me);
    }
}

impl Process for Client {
    fn start(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        let program = Rc::clone(&self.program);
        let me = self.me.clone();
        self.begin(kernel, |port| program(&me, port));
        Ok(())
    }

    fn crash(&mut self, _: &mut Kernel) {
        self.task = None;
    }

    fn on_request(&mut self, _: &mut Kernel, _: Envelope) -> Result<(), String> {
        Ok(())
    }

    fn on_reply(&mut self, kernel: &mut Kernel, tag: u64, parts: Option<Vec<Bytes>>) -> Result<(), String> {
        if self.port.arrived(tag, parts) {
            self.poll(kernel);
        }
        Ok(())
    }

    fn on_timer(&mut self, kernel: &mut Kernel, timer: Timer) -> Result<(), String> {
        let Timer::Expired(tag) = timer else { return Ok(()) };
        self.on_reply(kernel, tag, None)
    }
}
