//! Request handling that all services share: it waits for consensus, says why no answer came, and records metrics.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_consensus::{ConsensusError, GroupId, Handle};
use eggs_daemon::BoxFuture;
use eggs_daemon::meter::Meter;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb;
use eggs_wire::SLOW_HOST_MAX;

use crate::quorum::Quorum;
use crate::relay::Relay;

/// Why consensus has not answered a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unanswered {
    /// This store does not lead the group. `leader` is the HOST:PORT of the store that does, as far as it is known here. `why` says
    /// why none does.
    NotLeader {
        leader: String,
        why: Option<String>,
    },
    /// The replicas do not agree in time, for this reason. The operation may still happen. If the client repeats it, it happens only once.
    NotAgreed(String),
    Busy,
    /// The store makes progress, but this bulk write has not got its turn. The client waits for it without a limit (CL-35).
    Overloaded,
    Stopping,
    Storage(String),
}

impl From<ConsensusError> for Unanswered {
    fn from(error: ConsensusError) -> Self {
        match error {
            ConsensusError::NotLeader { leader } => {
                Unanswered::NotLeader { leader: leader.unwrap_or_default(), why: None }
            }
            ConsensusError::Busy => Unanswered::Busy,
            ConsensusError::Overloaded => Unanswered::Overloaded,
            ConsensusError::Stopped => Unanswered::Stopping,
            ConsensusError::Storage(error) | ConsensusError::Damaged(error) => Unanswered::Storage(error),
        }
    }
}

/// The settings that differ between the shells of the services.
#[derive(Debug, Clone, Copy)]
pub struct ShellOptions {
    /// A request is answered with an error if the replicas have not agreed by then, unless this store leads the group and reaches a quorum.
    /// In that case the group is only slow, and the request waits for up to [`SLOW_HOST_MAX`].
    pub agree_max: Duration,
    /// The answer to a request that consensus has not answered.
    pub refusal: fn(GroupId, Unanswered) -> pb::Error,
}

/// What all requests to a service need. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Shell {
    pub consensus: Handle,
    pub quorum: Arc<Quorum>,
    pub relay: Arc<Relay>,
    meter: Arc<Meter>,
    options: ShellOptions,
}

impl Shell {
    pub(crate) fn new(
        consensus: Handle,
        quorum: Arc<Quorum>,
        relay: Relay,
        meter: Arc<Meter>,
        options: ShellOptions,
    ) -> Self {
        Shell { consensus, quorum, relay: Arc::new(relay), meter, options }
    }

    /// The beginning of every reply.
    pub fn header(&self) -> Option<pb::ReplyHeader> {
        Some(pb::ReplyHeader {
            version: PROTOCOL_VERSION,
            time: self.consensus.now().0,
            ..Default::default()
        })
    }

    /// Returns the answer of consensus, or an error if it does not come in time.
    pub async fn agreed<R>(
        &self,
        group: GroupId,
        asked: impl Future<Output = Result<R, ConsensusError>>,
    ) -> Result<R, pb::Error> {
        let mut asked = pin!(asked);
        let answer = match tokio::time::timeout(self.options.agree_max, &mut asked).await {
            Ok(answer) => answer,
            Err(_) => tokio::select! {
                biased;
                answer = asked => answer,
                refusal = self.wait_while_slow(group) => return Err(refusal),
            },
        };
        match answer {
            Ok(answer) => Ok(answer),
            Err(error) => Err(self.refusal(group, error).await),
        }
    }

    /// Returns the refusal of an overdue request, once there is no point in waiting any longer. Refusing it earlier would waste the work
    /// that is under way, and the caller would send it again.
    fn wait_while_slow(&self, group: GroupId) -> BoxFuture<'_, pb::Error> {
        Box::pin(async move {
            let ShellOptions { agree_max, refusal } = self.options;
            let deadline = Instant::now() + SLOW_HOST_MAX.saturating_sub(agree_max);
            loop {
                let missing = self.quorum.missing(group).await;
                let leads = self.consensus.leader(group) == Some(self.consensus.store());
                if missing.is_some() || !leads || Instant::now() >= deadline {
                    let why = missing.unwrap_or_else(|| "its replicas do not agree in time".to_owned());
                    return refusal(group, Unanswered::NotAgreed(why));
                }
                tokio::time::sleep(agree_max).await;
            }
        })
    }

    /// Answers a request for the logs or a snapshot, whose first group is `group`.
    pub fn read_log(
        &self,
        group: GroupId,
        op: pb::ReadLog,
    ) -> BoxFuture<'_, Result<pb::ReadLogReply, pb::Error>> {
        Box::pin(self.agreed(group, self.consensus.read_log(group, op)))
    }

    /// The refusal of a request for a group that is not led here.
    pub fn not_leader(&self, group: GroupId) -> BoxFuture<'_, pb::Error> {
        self.refusal(group, ConsensusError::NotLeader { leader: None })
    }

    fn refusal(&self, group: GroupId, error: ConsensusError) -> BoxFuture<'_, pb::Error> {
        Box::pin(async move {
            let why = match error {
                ConsensusError::NotLeader { leader } => self.leader(group, leader).await,
                error => error.into(),
            };
            (self.options.refusal)(group, why)
        })
    }

    /// Names the leader, if it is known here, or says why there is none.
    async fn leader(&self, group: GroupId, leader: Option<String>) -> Unanswered {
        let leader = leader.or_else(|| self.consensus.leader_address(group)).unwrap_or_default();
        // If the replica here does not hear the leader, the leader in the map is out of date.
        let is_heard = !leader.is_empty() && self.consensus.hears_leader(group);
        let why = if is_heard { None } else { self.quorum.unled(group).await };
        Unanswered::NotLeader { leader, why }
    }
}

/// A request that is being answered, for a histogram with the labels `op` and `outcome`.
#[derive(Debug)]
pub struct Measured<'a> {
    meter: Option<&'a Meter>,
    metric: &'static str,
    op: &'static str,
    started: Instant,
}

impl<'a> Measured<'a> {
    /// `op` is `None` if the request has no operation.
    pub fn begin(metric: &'static str, op: Option<&'static str>) -> Self {
        Measured { meter: None, metric, op: op.unwrap_or("none"), started: Instant::now() }
    }

    /// Counts it for the cluster's history too, if `is_counted`. That is for what users wait for, not for the cluster's own work.
    #[must_use]
    pub fn in_history(self, shell: &'a Shell, is_counted: bool) -> Self {
        Measured { meter: is_counted.then_some(&shell.meter), ..self }
    }

    pub fn end(self, is_error: bool) {
        let took = self.started.elapsed();
        if let Some(meter) = self.meter {
            meter.metadata.record(took);
        }
        let outcome = if is_error { "error" } else { "ok" };
        metrics::histogram!(self.metric, "op" => self.op, "outcome" => outcome).record(took.as_secs_f64());
    }
}
