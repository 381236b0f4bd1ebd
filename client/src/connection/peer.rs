//! The connections to one daemon.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use eggs_client_core::fetch_queue::FetchQueue;
use eggs_wire::{AddressError, Calls, Channel, Purpose, Trust};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::connection::passes::PassSource;
use crate::connection::pool::ConnectionPool;
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Result};
use crate::internal::Internal;

/// Settings for metadata connections. The windows can be large, because daemons only send what was requested,
/// and nothing else waits behind that data.
const CALLS: Purpose = Purpose {
    stream_window: 16 << 20,
    connection_window: 64 << 20,
    frame_bytes_max: 1 << 20,
    ping: [Duration::from_millis(500), Duration::from_millis(750)],
    pings_idle: true,
};
/// The age at which a request counts as overdue. By then, its connection may have been closed only because a
/// slow host answered a ping late.
pub(crate) const OVERDUE_AFTER: Duration = CALLS.ping[0].saturating_add(CALLS.ping[1]);
/// Connections for overdue requests. They stay open while the host's kernel acknowledges packets.
const SLOW_CALLS: Purpose = Purpose { ping: [Duration::from_secs(1); 2], pings_idle: false, ..CALLS };
/// The variant of [`CALLS`] for janitors. It pings less often, because every host has a janitor that talks to
/// many other hosts.
const UPKEEP_CALLS: Purpose = Purpose { ping: [Duration::from_secs(5), Duration::from_secs(2)], ..CALLS };
/// Settings for connections that transfer blocks. On a saturated link, a ping waits behind the blocks for
/// many seconds, so the kernel detects failures instead, by watching whether bytes arrive.
pub(crate) const BLOCKS: Purpose =
    Purpose { ping: [Duration::from_secs(30), Duration::from_secs(60)], pings_idle: false, ..CALLS };
/// Settings for connections that carry large metadata writes. Few clients send such writes, and only for a
/// while.
const LARGE_WRITES: Purpose = Purpose { ping: [Duration::from_secs(1), Duration::from_secs(3)], ..BLOCKS };

/// The connections to one daemon. Metadata has its own connection, so that it never waits behind blocks or
/// large writes. Each connection opens on its first request.
#[derive(Debug, Clone)]
pub(crate) struct DaemonConnections {
    pub address: Arc<str>,
    /// The address that is actually dialed. It differs from `address` if the port is forwarded.
    pub dialed: Arc<str>,
    pub meta: Channel,
    pub bulk: Channel,
    /// A pool for transferring block contents, made up of the `bulk` connection and additional connections of
    /// the same kind.
    pub transfers: ConnectionPool<Channel>,
    /// The connection for large metadata writes. Unlike `bulk`, it is always encrypted like `meta`.
    pub large_writes: Channel,
    /// Replaces `meta` for requests that are overdue.
    pub slow_meta: Channel,
    /// Replaces `shard_calls` for requests that are overdue.
    pub slow_shard_calls: ConnectionPool<Calls>,
    /// Streams of short calls, over `meta`.
    pub shard_calls: ConnectionPool<Calls>,
    pub block_calls: ConnectionPool<Calls>,
    pub block_writes: ConnectionPool<Calls>,
    /// A stream of calls over the `bulk` connection, for fetching short blocks.
    pub block_fetches: ConnectionPool<Calls>,
    pub fetch_queue: Arc<Mutex<FetchQueue<oneshot::Sender<()>>>>,
    /// When the daemon last turned out to be too old to compute blocks from a span.
    pub lacked_fanout_at: Arc<Mutex<Option<Instant>>>,
}

impl DaemonConnections {
    /// Returns a handle to this daemon that sends metadata requests over the connection for large writes.
    pub fn for_large_writes(self) -> DaemonConnections {
        DaemonConnections { meta: self.large_writes.clone(), ..self }
    }

    /// Returns a handle to this daemon that sends metadata requests over a connection that tolerates a slow
    /// host.
    pub fn for_overdue_request(self) -> DaemonConnections {
        DaemonConnections { meta: self.slow_meta.clone(), shard_calls: self.slow_shard_calls.clone(), ..self }
    }
}

/// The runtimes on which the connections' tasks run.
#[derive(Debug)]
pub(crate) struct Runtimes {
    pub calls: Vec<Handle>,
    pub bulk: Handle,
    pub turn: AtomicUsize,
}

impl Runtimes {
    /// Picks a runtime for a metadata connection, in round-robin order.
    pub fn for_calls(&self) -> &Handle {
        let number = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(self.calls.len());
        number.map_or(&self.bulk, |number| &self.calls[number])
    }
}

impl Internal<'_> {
    /// Distributes the metadata connections over these runtimes. Block connections stay on the current
    /// runtime.
    pub fn make_calls_on(self, runtimes: Vec<Handle>) {
        self.0.shared.make_calls_on(runtimes);
    }
}

pub(crate) fn connect(
    shared: &ClientShared,
    address: &str,
    trust: Option<&Trust>,
) -> Result<DaemonConnections> {
    let runtimes = shared.runtimes.get();
    // Only an S3 gateway has clients that use access keys, and the gateway may run inside a host's process.
    let is_of_key =
        shared.passes.as_ref().is_some_and(|passes| matches!(passes.source, PassSource::Key { .. }));
    let prefer_inside = |connected: Result<Channel, AddressError>| match connected {
        Ok(channel) if is_of_key => Ok(channel.or_inside(address)),
        connected => connected.map_err(|error| ClientError::Invalid(error.to_string())),
    };
    let channel =
        |purpose: &Purpose, trust: Option<&Trust>| prefer_inside(eggs_wire::connect(address, purpose, trust));
    let _on = runtimes.map(|runtimes| runtimes.bulk.enter());
    let bulk = channel(&BLOCKS, trust.map(Trust::for_blocks).as_ref())?;
    let workers = Handle::current();
    let transfers = ConnectionPool::new(bulk.clone(), &workers);
    let large_writes = prefer_inside(eggs_wire::connect_patiently(address, &LARGE_WRITES, trust))?;
    let block_fetches = ConnectionPool::new(Calls::new(bulk.clone(), "/eggs.v1.BlockCalls/Open"), &workers);
    let _on = runtimes.map(|runtimes| runtimes.for_calls().enter());
    let is_upkeep = shared.is_upkeep.load(Ordering::Relaxed);
    let meta = channel(if is_upkeep { &UPKEEP_CALLS } else { &CALLS }, trust)?;
    let shard_calls = ConnectionPool::new(Calls::new(meta.clone(), "/eggs.v1.ShardCalls/Open"), &workers);
    let slow_meta = prefer_inside(eggs_wire::connect_patiently(address, &SLOW_CALLS, trust))?;
    let slow_shard_calls =
        ConnectionPool::new(Calls::new(slow_meta.clone(), "/eggs.v1.ShardCalls/Open"), &workers);
    let block_calls = ConnectionPool::new(Calls::new(meta.clone(), "/eggs.v1.BlockCalls/Open"), &workers);
    let block_writes =
        ConnectionPool::new(Calls::new(meta.clone(), "/eggs.v1.BlockCalls/OpenWrites"), &workers);
    Ok(DaemonConnections {
        address: address.into(),
        dialed: address.into(),
        meta,
        bulk,
        transfers,
        large_writes,
        slow_meta,
        slow_shard_calls,
        shard_calls,
        block_calls,
        block_writes,
        block_fetches,
        fetch_queue: Arc::default(),
        lacked_fanout_at: Arc::default(),
    })
}
